"""Addresses to listen on and to dial."""

import contextlib
import errno
import socket
from pathlib import Path
from unittest.mock import patch

import pytest

import ngrpc
from ngrpc.sockets.addresses import (
    HostPort,
    listening_host,
    listening_sockets,
    parse_target,
    resolve_endpoint,
)
from quorumlog import keepalive

ANY_IPV4 = "0.0.0.0"  # noqa: S104


@pytest.mark.parametrize(
    ("target", "place"),
    [
        ("127.0.0.1:80", HostPort("127.0.0.1", 80)),
        ("dns:///host.example:443", HostPort("host.example", 443)),
        ("dns:host.example:443", HostPort("host.example", 443)),
        ("ipv4:127.0.0.1:0", HostPort("127.0.0.1", 0)),
        ("[::1]:65535", HostPort("::1", 65535)),
        ("ipv6:[::1]:80", HostPort("::1", 80)),
        ("unix:run/socket", "run/socket"),
        ("unix:/run/socket", "/run/socket"),
        ("unix:///run/socket", "/run/socket"),
    ],
)
def test_targets(target: str, place: object) -> None:
    assert parse_target(target) == place


@pytest.mark.parametrize(
    "target", ["", "host", ":80", "host:", "host:x", "host:65536", "host:-1", "host:²", "unix:"]
)
def test_bad_targets_are_refused(target: str) -> None:
    with pytest.raises(ValueError, match="bad address"):
        parse_target(target)


def test_all_addresses_of_a_name_have_one_port() -> None:
    bound = listening_sockets("localhost:0", reuses_port=False)
    assert len({listening.getsockname()[1] for listening in bound}) == 1
    for listening in bound:
        listening.close()


@pytest.mark.parametrize(
    ("host", "has_ipv6", "expected"),
    [("::", True, "::"), ("::", False, ANY_IPV4), ("::1", False, "::1"), (ANY_IPV4, True, ANY_IPV4)],
)
def test_only_the_wildcard_of_ipv6_falls_back_to_ipv4(host: str, has_ipv6: bool, expected: str) -> None:
    with patch("socket.socket", side_effect=None if has_ipv6 else OSError(errno.EAFNOSUPPORT, "no IPv6")):
        assert listening_host(host) == expected


def test_a_port_is_bound_only_once() -> None:
    (first,) = listening_sockets("127.0.0.1:0", reuses_port=False)
    with first, pytest.raises(OSError, match="in use"):
        listening_sockets(f"localhost:{first.getsockname()[1]}", reuses_port=False)


def test_a_socket_that_nobody_listens_on_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "socket"
    for _ in range(2):
        (left_behind,) = listening_sockets(f"unix:{path}", reuses_port=False)
        left_behind.close()
    (living,) = listening_sockets(f"unix:{path}", reuses_port=False)
    with living, pytest.raises(OSError, match="in use"):
        listening_sockets(f"unix:{path}", reuses_port=False)


def test_a_file_is_not_taken_for_a_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    path = Path("notes")
    path.write_text("mine")
    with pytest.raises(OSError, match="in use"):
        listening_sockets(f"unix:{path}", reuses_port=False)
    assert path.read_text() == "mine"
    with pytest.raises(FileNotFoundError):
        listening_sockets("unix:no/socket", reuses_port=False)
    assert socket.AF_UNIX


@pytest.mark.parametrize("host", ["a..localhost", "a" * 64 + ".localhost"])
async def test_an_invalid_name_has_no_address(host):
    with pytest.raises(socket.gaierror, match="not known"):
        await resolve_endpoint(HostPort(host, 1))


@pytest.fixture
async def server():
    server = ngrpc.server()
    server.port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield server
    await server.stop(None)


@pytest.mark.parametrize("is_backlog_full", [False, True])
async def test_an_address_that_does_not_answer_does_not_delay_the_others(
    server, is_backlog_full, monkeypatch
):
    async def look_up(name: str) -> tuple[str, ...]:
        return "127.0.0.2", "127.0.0.1"

    monkeypatch.setattr("ngrpc.sockets.addresses.look_up", look_up)
    with (
        socket.create_server(("127.0.0.2", server.port), backlog=0) as silent,
        contextlib.ExitStack() as stack,
    ):
        for _ in range(3 * is_backlog_full):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent.getsockname())
        async with ngrpc.insecure_channel(f"two.localhost:{server.port}") as channel:
            await channel.channel_ready()


async def test_both_ends_of_a_connection_have_tcp_keepalive(server):
    async with ngrpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        dialled = await channel.link()
        [accepted] = server.links
        for end in (link.transport.get_extra_info("socket") for link in (dialled, accepted)):
            assert end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == keepalive.INTERVAL_S
