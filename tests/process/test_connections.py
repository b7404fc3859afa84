"""Connections that no correct client makes: random bytes, other protocols, silence, and far too many of
them."""

import asyncio
import contextlib
import random
import socket
from contextlib import ExitStack, suppress

import pytest

from kvstore.pb import rpc_pb2
from kvstore.pb.rpc_pb2 import PutRequest
from quorumlog_cli.history.rpc import Rpc
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, Place, started
from tests.support.ports import free_port

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\0\0\0\4\0\0\0\0\0"
NOISE = random.Random(2).randbytes(4096)

GREETINGS = {
    "noise": NOISE,
    "zeros": bytes(65_536),
    "an HTTP/1.1 request": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "an HTTP/1.1 header without end": b"GET / HTTP/1.1\r\nX: " + b"a" * 200_000,
    "a TLS hello": bytes.fromhex("160301020001fc0303") + NOISE[:507],
    "half a preface": PREFACE[:10],
    "a preface and noise": PREFACE + NOISE,
    "a frame of 16 MiB announced": PREFACE + SETTINGS + b"\xff\xff\xff\0\0\0\0\0\1" + NOISE,
    "headers that never end": PREFACE + SETTINGS + b"\0\0\4\1\0\0\0\0\1" + b"\x82\x86\x84\x41",
    "data on no stream": PREFACE + SETTINGS + b"\0\0\5\0\1\0\0\0\7" + b"hello",
    "a window of nothing": PREFACE + SETTINGS + b"\0\0\4\x08\0\0\0\0\0" + bytes(4),
    "a thousand pings": PREFACE + SETTINGS + (b"\0\0\x08\6\0\0\0\0\0" + bytes(8)) * 1_000,
    "a thousand settings": PREFACE + SETTINGS * 1_000,
}


async def _greet(port: int, greeting: bytes) -> asyncio.StreamWriter:
    """Connect, send the greeting and read until no more data comes. The connection stays open."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(greeting)
    with contextlib.suppress(ConnectionError, TimeoutError):
        await writer.drain()
        await asyncio.wait_for(reader.read(65_536), 0.1)
    return writer


@pytest.mark.parametrize("port", ["client", "peer"])
async def test_garbage_on_a_port_disturbs_nobody(shared: LocalCluster, port: str) -> None:
    for member in shared.members:
        number = member.client_port if port == "client" else member.peer_port
        writers = await asyncio.gather(*(_greet(number, greeting) for greeting in GREETINGS.values()))
        async with Rpc(member.endpoint) as rpc:
            await rpc.put(PutRequest(key=b"garbage", value=port.encode()))
        for writer in writers:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()


@pytest.mark.parametrize("port", ["client", "peer"])
async def test_connections_that_say_nothing(shared: LocalCluster, port: str) -> None:
    member = shared.members[0]
    number = member.client_port if port == "client" else member.peer_port
    pairs = [await asyncio.open_connection("127.0.0.1", number) for _ in range(100)]
    async with Rpc(member.endpoint) as rpc:
        await rpc.put(PutRequest(key=b"silence", value=port.encode()))
    for _, writer in pairs:
        writer.transport.abort()
    async with Rpc(member.endpoint) as rpc:
        await rpc.put(PutRequest(key=b"silence", value=b"over"))


LIMITED = Place(prefix=("/bin/sh", "-c", 'ulimit -n 200 && exec "$@"', "sh"))
"""Runs a member with a limit of 200 descriptors that it cannot raise."""
SEGMENT_BYTES = 65536


@pytest.mark.ours
@pytest.mark.slow
async def test_idle_connections_do_not_end_a_member(make_cluster: MakeCluster) -> None:
    coordinator_port = free_port()
    arguments = ("--listen-coordinator-urls", f"http://127.0.0.1:{coordinator_port}")
    arguments += ("--log-segment-bytes", str(SEGMENT_BYTES), "--state-flush-bytes", str(SEGMENT_BYTES))
    cluster = await started(make_cluster(size=1, extra_args=arguments, place=lambda index: LIMITED))
    (member,) = cluster.members
    ports = (member.client_port, member.peer_port, coordinator_port)
    async with Rpc(member.endpoint) as known:
        await known.put(rpc_pb2.PutRequest(key=b"a", value=b"first"))
        with ExitStack() as held:
            for number in range(600):
                port = ports[number % 3]
                idle = held.enter_context(socket.create_connection(("127.0.0.1", port), 10))
                with suppress(ConnectionError):  # the member refused it
                    idle.sendall(b"" if port == coordinator_port else PREFACE + SETTINGS)
            for _ in range(20):  # each start adds a file to the log and to the state
                await known.put(rpc_pb2.PutRequest(key=b"big", value=b"v" * 2 * SEGMENT_BYTES))
        assert member.is_running
    assert "are refused" in member.log_path.read_text()
    await cluster.wait_healthy()  # through new connections
