"""Calls leave a connection that does not serve, and only such a one."""

import asyncio
from contextlib import aclosing

import pytest

import ngrpc
from kvstore.client import Client, connection, watchdog
from ngrpc.rpc import client as channels
from ngrpc.sockets.addresses import parse_target
from tests.support.endpoints import ScriptedServer, empty, failing, never
from tests.support.relay import Relay


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    for name in "SILENCE_S", "IDLE_S", "PROBE_INTERVAL_S":
        monkeypatch.setattr(watchdog, name, 0.01)
    monkeypatch.setattr(connection, "_KEEPALIVE_INTERVAL_MS", 600_000)


class Gateway(Relay):
    """After `stall`, holds back the data of its present connections. New ones work."""

    def __init__(self, endpoint):
        super().__init__(int(endpoint.rpartition(":")[2]))
        self.stalled, self.resumed = set(), asyncio.Event()

    def stall(self):
        self.stalled = set(self.splices)

    async def hold(self, splice, data, *, is_outward):
        if splice in self.stalled:
            await self.resumed.wait()

    def client(self, **options):
        return Client(f"127.0.0.1:{self.port}", timeout_s=60, **options)


@pytest.mark.slow
async def test_calls_and_watches_leave_a_dead_connection_to_the_only_endpoint(endpoint, key):
    async with Gateway(endpoint) as gateway, gateway.client() as client, Client(endpoint) as other:
        revision = (await client.put(key, "1")).header.revision
        gateway.stall()
        assert all(await asyncio.gather(client.get(key), client.lease_grant(60)))
        async with asyncio.timeout(60), aclosing(client.watch(key, start_revision=revision)) as events:
            await anext(events)
            gateway.stall()
            await other.put(key, "2")
            assert (await anext(events)).kv.value == b"2"


@pytest.mark.slow
async def test_a_write_without_a_session_stays_on_its_connection(ours, key):
    async with Gateway(ours) as gateway, gateway.client(exactly_once=False) as client:
        await client.get(key)
        gateway.stall()
        writing = asyncio.create_task(client.put(key))
        assert await client.get(key) is None
        gateway.resumed.set()
        await writing


@pytest.mark.slow
async def test_an_upload_on_a_thin_link_is_not_interrupted(ours, key, monkeypatch):
    is_behind_upload, verdicts = watchdog.Watchdog._is_blocked_by_upload, []

    async def record(*arguments):
        verdicts.append(await is_behind_upload(*arguments))
        gateway.resumed.set()
        return verdicts[-1]

    async with Gateway(ours) as gateway, gateway.client(connect_timeout_s=5, exactly_once=False) as client:
        await client.get(key)
        monkeypatch.setattr(watchdog.Watchdog, "_is_blocked_by_upload", record)
        gateway.stall()
        await client.put(key, bytes(1_000_000))
    assert verdicts[0]


class SharedName:
    """A name of one member, whose connection stalls. Then it has other addresses."""

    def __init__(self, monkeypatch, first):
        self.endpoints = [first]
        monkeypatch.setattr(channels, "resolve_endpoint", self.resolve)

    async def resolve(self, _):
        return [*map(parse_target, self.endpoints)]


class Busy(Gateway):
    """Takes longer for a handshake than a client waits before it dials the next address."""

    async def hold(self, splice, data, *, is_outward):
        await asyncio.sleep(0.05)


class Overloaded(Gateway):
    """Serves only its first connection, and only once the client has begun another round of probes."""

    def __init__(self, endpoint):
        super().__init__(endpoint)
        self.seen = {}

    async def hold(self, splice, data, *, is_outward):
        self.seen[splice] = None
        if len(self.seen) > watchdog.REDIALS:
            self.resumed.set()
        await (self.resumed if splice is next(iter(self.seen)) else asyncio.Event()).wait()


async def never_answer(request, context):
    await asyncio.Event().wait()


@pytest.mark.slow
async def test_a_renewal_leaves_a_lagging_member_that_connects_faster_than_the_others(ours, monkeypatch):
    monkeypatch.setattr(channels, "NEXT_ADDRESS_DELAY_S", 0.001)
    lagging = ngrpc.server()
    probes = {"Open": ngrpc.unary_unary_rpc_method_handler(never_answer)}
    lagging.add_generic_rpc_handlers([ngrpc.method_handlers_generic_handler("quorumlogpb.Sessions", probes)])
    port = lagging.add_insecure_port("127.0.0.1:0")
    await lagging.start()
    try:
        async with Gateway(ours) as gateway, Busy(ours) as healthy:
            name = SharedName(monkeypatch, f"127.0.0.1:{gateway.port}")
            async with Client("members.test:1", timeout_s=30, connect_timeout_s=5) as client:
                lease_id = await client.lease_grant(600)
                gateway.stall()
                name.endpoints = [f"127.0.0.1:{port}", f"127.0.0.1:{healthy.port}"]
                assert await client.lease_keep_alive(lease_id) == 600
    finally:
        await lagging.stop(None)


@pytest.mark.slow
async def test_a_probe_may_take_longer_than_its_round(ours, monkeypatch):
    monkeypatch.setattr(watchdog, "ROUNDS", 100)
    async with Gateway(ours) as gateway, Overloaded(ours) as healthy:
        name = SharedName(monkeypatch, f"127.0.0.1:{gateway.port}")
        async with Client("members.test:1", timeout_s=30, connect_timeout_s=30) as client:
            lease_id = await client.lease_grant(600)
            [checker] = client._calls._watchdogs
            await checker._task  # a slow grant starts a check, which would keep its long rounds
            checker._timeout_s = 0.2
            gateway.stall()
            name.endpoints = [f"127.0.0.1:{healthy.port}"]
            assert await client.lease_keep_alive(lease_id) == 600


async def test_a_read_asks_the_others_again_while_one_member_is_silent():
    scripts = [empty, failing("UNAVAILABLE", "etcdserver: no leader")]
    async with (
        ScriptedServer(lambda *call: scripts.pop()(*call)) as electing,
        ScriptedServer(never) as hung,
        Client([electing.endpoint, hung.endpoint], timeout_s=60) as client,
    ):
        await client.get("key")
        assert electing.calls == ["Range", "Range"]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["put", "get", "status"])
async def test_a_lookup_may_take_longer_than_the_connect_timeout(ours, call, monkeypatch):
    connect, has_timed_out = connection.Connection.connect, asyncio.Event()

    async def look_up(name):
        await has_timed_out.wait()
        return ("127.0.0.1",)

    async def connect_once_in_a_hurry(self, deadline):
        try:
            await connect(self, deadline if has_timed_out.is_set() else connection.Deadline(0.5))
        finally:
            has_timed_out.set()

    monkeypatch.setattr("ngrpc.sockets.addresses.look_up", look_up)
    monkeypatch.setattr(connection.Connection, "connect", connect_once_in_a_hurry)
    endpoint = ours.replace("127.0.0.1", "slow.test")
    async with Client(endpoint, timeout_s=60, connect_timeout_s=60) as client:
        await getattr(client, call)(endpoint)
