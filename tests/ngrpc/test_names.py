"""Members and clients ask for a name each time, and outlast a name server that is down."""

import socket

import pytest

from ngrpc.sockets.addresses import look_up
from quorumlog import names
from tests.support.resolver import NAME, NameServer


@pytest.fixture
def server(monkeypatch):
    names.host_named.cache_clear()
    monkeypatch.setattr(names, "SERVE_STALE_AFTER_S", 60)
    return NameServer(monkeypatch, "127.0.0.2")


async def test_a_changed_address_is_noticed_at_once(server, monkeypatch) -> None:
    monkeypatch.setattr(names, "FRESH_S", 3600)
    assert await look_up(NAME) == ("127.0.0.2",)
    server.addresses = ["127.0.0.3"]
    assert await look_up(NAME) == ("127.0.0.3",)


async def test_the_last_answer_is_served_however_old_until_the_name_is_gone(server, monkeypatch) -> None:
    await look_up(NAME)
    monkeypatch.setattr(names, "STALE_S_MAX", -1)
    server.error = socket.EAI_AGAIN
    assert await look_up(NAME) == ("127.0.0.2",)
    for server.error in socket.EAI_NONAME, socket.EAI_AGAIN:
        with pytest.raises(socket.gaierror):
            await look_up(NAME)
