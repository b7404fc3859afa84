"""Connections never take the descriptors that the rest of the process needs."""

import asyncio
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import ngrpc
from ngrpc.rpc.server import ServerLink
from ngrpc.sockets import listener
from tests.ngrpc.calls import caller, echoed
from tests.ngrpc.conftest import Serve, until

HANDLERS = {"/a": ngrpc.unary_unary_rpc_method_handler(echoed)}
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def next_descriptor() -> int:
    number = os.dup(0)
    os.close(number)
    return number


def all_but(count: int) -> list[tuple[str, int]]:
    """Return the option that lets connections use `count` more descriptors."""
    return [("ngrpc.spare_descriptors", listener.descriptors_max() - next_descriptor() - count)]


@contextmanager
def descriptors_allowed(count: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def idle_clients(port: int, count: int) -> list[asyncio.StreamWriter]:
    writers = [(await asyncio.open_connection("127.0.0.1", port))[1] for _ in range(count)]
    for writer in writers:
        writer.write(PREFACE)
    return writers


@pytest.mark.sampled(cases=1)
async def test_connections_leave_the_last_descriptors(serve: Serve, caplog: pytest.LogCaptureFixture) -> None:
    port = await serve(HANDLERS, options=all_but(100))
    refused_from = next_descriptor() + 100
    channel, call = caller(port)
    assert await call(b"first") == b"first"
    crowd = await idle_clients(port, 200)
    # The clients' ends of the connections use descriptors, too, and are not refused.
    assert 40 <= len(serve.server.links) <= 60
    descriptors = [link.transport.get_extra_info("socket").fileno() for link in serve.server.links]
    assert max(descriptors) < refused_from
    assert await call(b"still") == b"still"
    told = [record.getMessage() for record in caplog.records]
    assert len(told) == 2 and "will soon be refused" in told[0] and "are refused" in told[1]
    for writer in crowd:
        writer.close()
    await channel.close()


@pytest.mark.sampled(cases=1)
async def test_idle_connections_make_room_for_new_ones(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ServerLink, "silent_s", lambda link: 60.0)
    port = await serve(HANDLERS, options=all_but(100))
    clients = [caller(port) for _ in range(100)]
    for _, call in clients:
        assert await call(b"let me in") == b"let me in"
    assert len(serve.server.links) < 60
    for channel, _ in clients:
        await channel.close()


async def test_a_port_is_served_again_when_there_are_descriptors(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "_BACKOFF_S", 0.01)
    port = await serve(HANDLERS)
    failures = []
    monkeypatch.setattr(listener.logger, "warning", lambda *told: failures.append(told))
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    await until(lambda: serve.server.links)
    with descriptors_allowed(next_descriptor() + 1):
        waiting = asyncio.ensure_future(asyncio.open_connection("127.0.0.1", port))
        await until(lambda: failures)
    _, second = await waiting
    second.write(PREFACE)
    channel, call = caller(port)
    assert await call(b"again") == b"again"
    await channel.close()
    writer.close()
    second.close()
