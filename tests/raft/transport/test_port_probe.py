"""Probes of ports, on real sockets."""

import asyncio
import contextlib
import errno
import socket
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from raft.transport.peer_sender import ProbeResult, probe
from tests.support.ports import free_ports

PATIENT_S = 20.0
"""Timeout if an answer is expected."""
BRIEF_S = 0.2
"""Timeout if no answer is expected."""


def here(port: int) -> str:
    return f"127.0.0.1:{port}"


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def address_of(server: socket.socket) -> str:
    return here(server.getsockname()[1])


async def test_nobody_listens() -> None:
    assert await probe([here(free_ports(1)[0])], PATIENT_S) is ProbeResult.REFUSED


async def test_somebody_listens_who_never_accepts(listener: socket.socket) -> None:
    """A paused process behaves like this, because its kernel answers."""
    assert await probe([address_of(listener)], PATIENT_S) is ProbeResult.CONNECTED


async def test_a_connection_that_is_reset_once_it_is_accepted() -> None:
    is_over = asyncio.Event()

    async def reset(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sock = writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        is_over.set()

    async with await asyncio.start_server(reset, "127.0.0.1", 0) as server:
        assert await probe([address_of(server.sockets[0])], PATIENT_S) is ProbeResult.CONNECTED
        async with asyncio.timeout(PATIENT_S):
            await is_over.wait()


@pytest.fixture
def full_queue() -> Iterator[str]:
    """The address of a listener with a full queue, which does not answer a SYN."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.socket())
        server.bind(("127.0.0.1", 0))
        server.listen(0)
        for _ in range(100):
            client = stack.enter_context(socket.socket())
            client.settimeout(BRIEF_S)
            try:
                client.connect(server.getsockname())
            except TimeoutError:
                break
        else:
            raise AssertionError("a queue of no length takes 100")
        yield address_of(server)


async def test_a_full_listen_queue_is_silent(full_queue: str) -> None:
    assert await probe([full_queue], BRIEF_S) is ProbeResult.UNKNOWN


async def test_all_of_a_members_addresses_count(full_queue: str, listener: socket.socket) -> None:
    first, second = map(here, free_ports(2))
    assert await probe([first, second], PATIENT_S) is ProbeResult.REFUSED
    assert await probe([first, address_of(listener)], PATIENT_S) is ProbeResult.CONNECTED
    assert await probe([address_of(listener), second], PATIENT_S) is ProbeResult.CONNECTED
    assert await probe([first, full_queue], BRIEF_S) is ProbeResult.UNKNOWN
    assert await probe([], PATIENT_S) is ProbeResult.UNKNOWN


def resolve_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    """Make every name resolve to these addresses."""

    async def resolve(name: str) -> tuple[str, ...]:
        return addresses

    monkeypatch.setattr("ngrpc.sockets.addresses.look_up", resolve)


async def test_all_addresses_of_a_name_count(
    listener: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = free_ports(1)[0]
    resolve_to(monkeypatch, "127.0.0.2", "127.0.0.1")
    assert await probe([f"peer.example:{closed}"], PATIENT_S) is ProbeResult.REFUSED
    assert await probe([f"peer.example:{listener.getsockname()[1]}"], PATIENT_S) is ProbeResult.CONNECTED


async def test_a_name_that_is_not_resolved_says_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **__: object) -> list[Any]:
        raise socket.gaierror(socket.EAI_AGAIN, "try again")

    monkeypatch.setattr("ngrpc.sockets.addresses.look_up", fail)
    assert await probe(["peer.example:1"], PATIENT_S) is ProbeResult.UNKNOWN


def fail_at(monkeypatch: pytest.MonkeyPatch, port: int, number: int) -> None:
    """Make connections to `port` fail with an errno."""
    loop = asyncio.get_running_loop()
    connect = loop.sock_connect

    async def sock_connect(sock: socket.socket, address: Any) -> None:
        if address[1] == port:
            raise OSError(number, "as the test wants")
        await connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", sock_connect, raising=False)


@pytest.mark.parametrize(
    "number",
    [
        errno.EHOSTUNREACH,
        errno.ENETUNREACH,
        errno.EACCES,
        errno.ECONNRESET,
        errno.ETIMEDOUT,
        errno.EMFILE,
    ],
)
async def test_other_errors_say_nothing(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even if another address refuses."""
    lost, refused = free_ports(2)
    fail_at(monkeypatch, lost, number)
    assert await probe([here(lost)], PATIENT_S) is ProbeResult.UNKNOWN
    assert await probe([here(refused), here(lost)], PATIENT_S) is ProbeResult.UNKNOWN


async def test_an_address_that_this_host_cannot_dial_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """ "localhost" also resolves to ::1 on hosts without IPv6."""
    strange, refused = free_ports(2)
    fail_at(monkeypatch, strange, errno.EADDRNOTAVAIL)
    assert await probe([here(strange), here(refused)], PATIENT_S) is ProbeResult.REFUSED
    assert await probe([here(strange)], PATIENT_S) is ProbeResult.UNKNOWN


@pytest.mark.parametrize("host", ["n3..example.com", "a" * 64, ".", "a\x00b"])
async def test_an_invalid_name_says_nothing(host: str) -> None:
    assert await probe([f"{host}:2380"], PATIENT_S) is ProbeResult.UNKNOWN
