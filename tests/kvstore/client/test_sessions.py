"""The client retries writes in sessions, through links that lose their responses."""

import asyncio

import pytest

from kvstore.client import Client, Compare, OutcomeUnknown, Put, RequestRefused, Txn, sessions, watchdog
from kvstore.client.connection import Connection
from kvstore.commands import CommandKind
from kvstore.errors import NO_SPACE
from kvstore.mvcc import sessions as stored
from kvstore.server.requests import alarms
from tests.support.kvstore.replicas import LocalServer
from tests.support.relay import Relay


@pytest.fixture
def server(tmp_path):
    server = LocalServer(str(tmp_path / "state"))
    server.replica.command_kinds = (CommandKind.PUTS, CommandKind.TXNS, CommandKind.SESSION)
    server.run(begin(server))
    yield server
    server.stop()


async def begin(server):
    """A real log begins with entries of its own."""
    server.store.apply([], 1)


class Lossy(Relay):
    """After `lose`, breaks the connection instead of passing on the response to a write that was applied."""

    def __init__(self, server) -> None:
        super().__init__(server.port)
        self._store, self._index, self._then = server.store, None, None
        self.is_frozen = False

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def lose(self, then=lambda: None) -> None:
        self._index, self._then = self._store.applied_index, then

    async def hold(self, splice, data: bytes, *, is_outward: bool) -> None:
        if self.is_frozen and not is_outward:
            await asyncio.Event().wait()
        if not is_outward and self._index is not None and self._store.applied_index > self._index:
            self._index = None
            self._then()
            splice.abort()


CREATE = Txn().when(Compare("CREATE", "new", "=", 0)).then(Put("new", "x"))


async def test_each_kind_of_write_takes_effect_once_and_gets_its_first_response(server) -> None:
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        link.lose()
        assert (await client.put("a", "1")).header.revision == 2
        link.lose()
        assert (await client.put("a", "2", prev_kv=True)).prev_kv.value == b"1"
        link.lose()
        assert (await client.txn(CREATE)).succeeded
        link.lose()
        assert (await client.delete("a")).deleted == 1
        link.lose()
        with pytest.raises(RequestRefused, match="key not found"):
            await client.put("a", ignore_value=True)
    assert (
        server.store.revision == 5 and server.store.sessions.retries == 5 and len(server.store.sessions) == 1
    )


@pytest.mark.slow
async def test_many_writes_in_flight_take_effect_once(server) -> None:
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        link.lose()
        puts = await asyncio.gather(*(client.put("counter", "x") for _ in range(200)))
    assert sorted(put.header.revision for put in puts) == list(range(2, 202))
    assert server.store.revision == 201 and server.store.sessions.retries


@pytest.mark.parametrize("why", ["the client", "the cluster"])
async def test_without_sessions_nothing_is_retried(server, why) -> None:
    if why == "the cluster":
        server.replica.command_kinds = ()
    async with Lossy(server) as link, Client(link.endpoint, exactly_once=why != "the client") as client:
        link.lose()
        with pytest.raises(OutcomeUnknown):
            await client.put("a", "1")
    assert server.store.revision == 2


async def test_a_refused_retry_does_not_mean_that_nothing_was_applied(server, monkeypatch) -> None:
    def fill_the_disk() -> None:
        server.context.differing = frozenset({7})
        monkeypatch.setattr(alarms, "_refusal", lambda *_: NO_SPACE)

    async with Lossy(server) as link, Client(link.endpoint) as client:
        await client.put("a", "1", timeout_s=60)
        link.lose(fill_the_disk)
        with pytest.raises(OutcomeUnknown):
            await client.put("a", "2", timeout_s=1)


async def test_a_session_that_expires_matters_only_between_two_attempts(server, monkeypatch) -> None:
    monkeypatch.setattr(stored, "SESSIONS_MAX", 1)
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        await client.put("a", "1")
        async with Client(link.endpoint, timeout_s=60) as other:
            await other.put("b", "evicts the first session")
        assert (await client.put("a", "2")).header.revision == 4
        link.lose(lambda: setattr(server.replica, "cluster_id", 99))  # as after a restore
        with pytest.raises(OutcomeUnknown, match="session has expired"):
            await client.put("a", "3")
        assert (await client.put("a", "4")).header.revision == 6


async def test_a_write_leaves_a_member_that_falls_silent(server, monkeypatch) -> None:
    monkeypatch.setattr(watchdog, "SILENCE_S", 0.01)
    async with Lossy(server) as link:
        endpoints = [link.endpoint, f"127.0.0.1:{server.port}"]
        async with Client(endpoints, timeout_s=60, connect_timeout_s=0.5) as client:
            await client.put("a", "1")
            link.is_frozen = True
            assert (await client.put("a", "2")).header.revision == 3
    assert server.store.revision == 3


async def test_a_write_waits_at_a_member_that_is_only_busy(server, monkeypatch) -> None:
    monkeypatch.setattr(watchdog, "SILENCE_S", 0.01)
    propose, serves, probes = server.replica.propose, Connection.serves, []

    async def count(connection, timeout_s):
        probes.append(await serves(connection, timeout_s))
        return probes[-1]

    async def slowly(command, *, timeout_s):
        while len(probes) < 3:  # noqa: ASYNC110 # in the server's thread
            await asyncio.sleep(0.01)
        return await propose(command, timeout_s=timeout_s)

    monkeypatch.setattr(Connection, "serves", count)
    server.replica.propose = slowly
    async with (
        Lossy(server) as link,
        Client([link.endpoint, f"127.0.0.1:{server.port}"], timeout_s=60, connect_timeout_s=60) as client,
    ):
        await client.put("a", "1")
    assert all(probes) and server.store.applied_index == 2


@pytest.mark.parametrize("call", ["put", "get"])
async def test_the_client_leaves_a_slow_member(server, call) -> None:
    async with (
        Lossy(server) as first,
        Lossy(server) as second,
        Client([first.endpoint, second.endpoint], timeout_s=60, connect_timeout_s=60) as client,
    ):
        await getattr(client, call)("a")
        server.replica.is_slow = True
        await getattr(client, call)("a")
        assert not second.splices
        server.replica.is_slow, first.is_frozen = False, True
        await getattr(client, call)("a")
        assert second.splices


async def test_an_old_client_retries_safely_after_its_sessions_were_evicted(server, monkeypatch) -> None:
    monkeypatch.setattr(stored, "SESSIONS_MAX", 8)
    monkeypatch.setattr(sessions, "FRESH_S", 0)
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        for _ in range(2):
            await client.put("a")
        assert len(server.store.sessions) == 1, "an idle session is reused"
        for _ in range(10):
            async with Client(link.endpoint, timeout_s=60) as other:
                await other.put("b")
        link.lose()
        await asyncio.gather(*(client.put("counter") for _ in range(4)))
        assert (await client.get("counter")).version == 4


async def test_leases_and_compactions_are_retried_without_a_session(server) -> None:
    server.replica.command_kinds = (CommandKind.LEASE,)
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        link.lose()
        granted = await client.lease_grant(60)
        assert await client.lease_list() == (granted,)
        await client.put("a", lease=granted)
        link.lose()
        await client.lease_revoke(granted)
        link.lose()
        assert (await client.compact(3)).revision == 3
        for repeated in client.lease_revoke(granted), client.compact(3):
            with pytest.raises(RequestRefused):
                await repeated


async def test_a_retry_does_not_claim_the_lease_of_somebody_else(server) -> None:
    server.replica.command_kinds = (CommandKind.LEASE,)
    async with Lossy(server) as link, Client(link.endpoint, timeout_s=60) as client:
        await client.lease_grant(60, lease_id=7)
        link.lose()
        with pytest.raises(OutcomeUnknown):
            await client.lease_grant(5, lease_id=7)
        link.lose()
        with pytest.raises(OutcomeUnknown):
            await client.lease_revoke(7)
