"""Lookups of names, with a fake name server and a fake clock."""

from __future__ import annotations

import asyncio
import socket
import threading
from ipaddress import ip_address

import pytest

from coordinator.participants import names as module
from coordinator.participants.names import Names, ask_system

ONE, TWO = [ip_address("10.0.0.1")], [ip_address("10.0.0.2")]
NO_SUCH_NAME = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
NO_SERVER = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


class Server:
    """A name server whose answers come from the test. It is silent if there is none."""

    def __init__(self):
        self.answers = {}
        self.asked = []
        self.now = 1000.0
        self.names = Names(self.ask, now=lambda: self.now)

    async def ask(self, name):
        self.asked.append(name)
        if name not in self.answers:
            await asyncio.Event().wait()
        if isinstance(self.answers[name], OSError):
            raise self.answers[name]
        return self.answers[name]

    async def look_up(self, name="pay"):
        async with asyncio.timeout(20):
            return await self.names.look_up(name)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(module, "SERVE_STALE_AFTER_S", 0.001)
    return Server()


async def test_many_calls_share_a_lookup(server):
    server.answers["pay"] = ONE
    assert await asyncio.gather(*(server.look_up() for _ in range(100))) == [ONE] * 100
    await server.look_up()
    assert server.asked == ["pay"]


async def test_a_name_that_has_moved_is_found(server):
    server.answers["pay"] = ONE
    await server.look_up()
    server.answers["pay"] = TWO
    server.now += module.FRESH_S
    assert await server.look_up() == TWO


@pytest.mark.parametrize("failure", [None, NO_SERVER])
async def test_the_last_answer_counts_while_there_is_no_other_one(server, failure):
    server.answers["pay"] = ONE
    await server.look_up()
    if failure is None:
        del server.answers["pay"]
    else:
        server.answers["pay"] = failure
    server.now += module.STALE_S_MAX
    assert await server.look_up() == ONE
    server.now += 1
    with pytest.raises((TimeoutError, socket.gaierror)):
        async with asyncio.timeout(0.01):
            await server.look_up()


async def test_a_name_that_was_deleted_has_no_address(server):
    server.answers["pay"] = ONE
    await server.look_up()
    server.answers["pay"] = NO_SUCH_NAME
    server.now += module.FRESH_S
    for _ in range(2):
        with pytest.raises(socket.gaierror, match="not known"):
            await server.look_up()


async def test_a_cancelled_caller_does_not_cancel_the_shared_lookup():
    answered = asyncio.Event()

    async def ask(name):
        await answered.wait()
        return ONE

    names = Names(ask)
    first, second = (asyncio.create_task(names.look_up("pay")) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    answered.set()
    assert await second == ONE


async def test_the_number_of_lookups_is_limited(server, monkeypatch):
    monkeypatch.setattr(module, "LOOKUPS_MAX", 2)
    server.answers["pay"] = ONE
    await server.look_up()
    silent = [asyncio.create_task(server.look_up(name)) for name in ("a", "b")]
    await asyncio.sleep(0)
    with pytest.raises(OSError, match="2 other names wait"):
        await server.look_up("c")
    server.now += module.FRESH_S
    assert await server.look_up() == ONE
    for lookup in silent:
        lookup.cancel()


async def test_the_number_of_cached_names_is_limited(server, monkeypatch):
    monkeypatch.setattr(module, "NAMES_MAX", 2)
    server.answers |= {"a": ONE, "b": ONE, "c": ONE}
    for name in "abca":
        await server.look_up(name)
    assert server.asked == ["a", "b", "c", "a"]


async def test_a_name_without_an_answer_takes_no_thread_that_others_need(monkeypatch):
    ended = threading.Event()

    def resolve(name, port, **options):
        if name != "pay":
            ended.wait(30)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    silent = [asyncio.create_task(ask_system(f"gone-{number}")) for number in range(100)]
    try:
        await asyncio.sleep(0)
        async with asyncio.timeout(20):
            assert await ask_system("pay") == ONE
            await asyncio.to_thread(int)
    finally:
        ended.set()
    assert await asyncio.gather(*silent) == [ONE] * 100


async def test_the_system_says_that_there_is_no_such_name(monkeypatch):
    def resolve(name, port, **options):
        raise NO_SUCH_NAME

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(socket.gaierror, match="not known"):
        await ask_system("gone")
