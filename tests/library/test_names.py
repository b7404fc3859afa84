"""Host names, while the name server is slow or down."""

import os
import socket

import pytest

from quorumlog import names
from quorumlog.io import BlockingIo, LoopIo
from tests.support.resolver import NAME, NameServer

FOUND = ("127.0.0.2",)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(names, "FRESH_S", 0)
    monkeypatch.setattr(names, "SERVE_STALE_AFTER_S", 60)
    server = NameServer(monkeypatch, *FOUND)
    yield server
    server.answers.set()


@pytest.fixture(params=[LoopIo, BlockingIo])
def resolve(request):
    io, host = request.param(), names.Host(NAME)
    return lambda timeout_s=60: host.resolve(io, io.now() + timeout_s)


async def test_callers_share_a_lookup_that_outlives_them(server, resolve, monkeypatch) -> None:
    monkeypatch.setattr(names, "FRESH_S", 60)
    server.answers.clear()
    for _ in range(3):
        with pytest.raises(TimeoutError):
            await resolve(0.001)
    assert server.lookups <= 1
    server.answers.set()
    assert await resolve() == FOUND


async def test_the_last_answer_is_served_for_a_while(server, resolve, monkeypatch) -> None:
    await resolve()
    server.error = socket.EAI_AGAIN
    assert await resolve() == FOUND
    server.answers.clear()
    assert await resolve(0.001) == FOUND
    server.answers.set()
    monkeypatch.setattr(names, "STALE_S_MAX", 0)
    with pytest.raises(OSError, match=f"cannot resolve {NAME}"):
        await resolve()


async def test_a_name_that_changes_or_is_removed(server, resolve) -> None:
    await resolve()
    server.addresses = ["127.0.0.3"]
    assert await resolve() == ("127.0.0.3",)
    server.error = socket.EAI_NONAME
    with pytest.raises(OSError, match="cannot resolve"):
        await resolve()


async def test_a_forked_child_does_not_wait_for_the_lookup_of_its_parent(
    server, resolve, monkeypatch
) -> None:
    server.answers.clear()
    while not server.lookups:
        with pytest.raises(TimeoutError):
            await resolve(0.001)
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: 0)
        NameServer(child, *FOUND)
        assert await resolve() == FOUND


async def test_the_number_of_lookups_is_limited(server, resolve, monkeypatch) -> None:
    monkeypatch.setattr(names, "LOOKUPS_MAX", 2)
    monkeypatch.setattr(names, "_in_flight", set())
    hanging = [names.Host(NAME), names.Host(NAME)]
    server.answers.clear()
    for host in hanging:
        host.refresh(0)
    with pytest.raises(OSError, match="2 other lookups are waiting"):
        await resolve()


async def test_a_lookup_that_hangs_delays_no_other_name(server) -> None:
    server.answers.clear()
    for _ in range(100):
        names.Host(NAME).refresh(0)
    io = LoopIo()
    assert await names.Host("localhost").resolve(io, io.now() + 60)
