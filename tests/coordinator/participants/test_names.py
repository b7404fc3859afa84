"""The coordinator resolves names with the library's cache, which tests/library/test_names.py covers."""

import asyncio
import socket
from ipaddress import ip_address

import pytest

from coordinator.participants.allowed import look_up
from quorumlog.names import host_named
from tests.support.resolver import NAME, NameServer

FOUND = (ip_address("127.0.0.2"),)


@pytest.fixture
def server(monkeypatch):
    host_named.cache_clear()
    server = NameServer(monkeypatch, "127.0.0.2")
    yield server
    server.answers.set()
    host_named.cache_clear()


async def test_callers_share_a_lookup_that_none_of_them_can_cancel(server):
    server.answers.clear()
    first, *others = (asyncio.create_task(look_up(NAME)) for _ in range(100))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    server.answers.set()
    assert await asyncio.gather(*others) == [FOUND] * 99
    assert server.lookups == 1


async def test_a_name_without_an_address_is_an_os_error(server):
    server.error = socket.EAI_NONAME
    with pytest.raises(OSError, match=NAME):
        await look_up(NAME)
