"""Judges whether a healthy majority serves every kind of call promptly, whatever ails the other members."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, asynccontextmanager

import ngrpc
from kvstore.client import ClientError, Compare, Put, Txn
from kvstore.client.connection import REQUIRE_LEADER, WATCH
from kvstore.errors import NO_LEADER
from kvstore.pb.rpc_pb2 import WatchRequest
from quorumlog import Coordinator, TransactionError
from tests.cluster_simulator.clients.plain_calls import log_in
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.tolerance import meets
from tests.cluster_simulator.world.loop import now_s

ROUND_TRIPS = {"read": 3, "watch": 3, "write": 4, "lease": 12, "lock": 16, "saga": 20}
"""The limit for each kind of call. A lease is granted, renewed and revoked; a lock is taken and released."""
SKIPPED_WRITE_ROUND_TRIPS = 3
"""A write that races with a change of roles takes a read barrier, and is proposed again (ADR 0035)."""
ROUNDS = 4
"""So many rounds in a row must succeed, a second apart."""
RELAPSES_MAX = 1
"""How often a cluster that has served a round may stop serving: a sick leader or a dead voter may go late."""
WATCH_ENDS_S = 10
"""Enough to find that a connection is dead, and for three election timeouts after that."""


async def check_available(cluster, healthy, transactions):
    """Return the voters among `healthy` that take writes."""

    async def serve_round():
        voters = [
            each for each in await cluster.voters([each.endpoint for each in healthy]) if each in healthy
        ]
        may_write = meets(cluster.settings.policy, [cluster.zones[each] for each in voters])
        linked = await _linked_to_the_leader(cluster, voters)
        checks = [_call_in_every_way(cluster, each, transactions, may_write) for each in linked]
        checks += [check_watch_ends(cluster, each, linked[0]) for each in voters if each not in linked]
        for error in filter(None, await asyncio.gather(*checks, return_exceptions=True)):
            raise error
        return linked if may_write else []

    what = f"{', '.join(each.name for each in healthy)} serve every call"
    errors, relapses = (ClientError, TransactionError, ngrpc.AioRpcError, AssertionError), []
    while len(relapses) <= RELAPSES_MAX:
        await eventually(serve_round, what, errors)
        try:
            for _ in range(ROUNDS - 1):
                await asyncio.sleep(1)
                writable = await serve_round()
            return writable
        except errors as error:
            cluster.world.note(f"relapse: {error}")
            relapses.append(str(error))
    raise AssertionError(f"only now and then, {what}: {'; '.join(relapses)}")


async def _linked_to_the_leader(cluster, voters):
    """Return the voters that must serve. A leader of the minority stays while it reaches any majority, and
    nobody relays for a voter that is cut from it (docs/raft/consistency.md)."""
    endpoints = [each.endpoint for each in voters]
    async with cluster.client(endpoints) as client:
        followed = {(await client.status(endpoint)).leader for endpoint in endpoints}
    members, is_cut = await cluster.members(endpoints), cluster.world.network.is_cut
    leaders = [machine.address for machine, member in members.items() if member.member_id in followed]
    linked = [
        voter
        for voter in voters
        if any(not is_cut((voter.address, each)) and not is_cut((each, voter.address)) for each in leaders)
    ]
    assert linked, "none of them is connected to a leader"
    return linked


async def check_watch_ends(cluster, machine, serving):
    """A voter that is cut from the leader must refuse or end a watch that requires one. This bypasses the
    client library, whose probes would end the watch anyway. `serving` is a member at which to log in."""
    token = await log_in(cluster, serving.endpoint)
    metadata = [*REQUIRE_LEADER, *[("token", token)] * bool(token)]
    async with ngrpc.insecure_channel(machine.endpoint) as channel:
        call = channel.stream_stream(WATCH.path)(metadata=metadata)
        try:
            async with asyncio.timeout(WATCH_ENDS_S):
                await call.write(WatchRequest(create_request={"key": b"probe"}).SerializeToString())
                while await call.read() is not ngrpc.EOF:
                    pass
        except ngrpc.AioRpcError as error:
            cluster.counts["watches ended at a cut voter"] += error.details() == NO_LEADER.message
        except TimeoutError:
            raise AssertionError(f"{machine.name} is cut from the leader, but keeps a watch open") from None


async def _call_in_every_way(cluster, machine, transactions, may_write):
    @asynccontextmanager
    async def promptly(kind):
        began_s, auth_revision = now_s(), store.auth.revision
        try:
            async with asyncio.timeout(10):
                yield
        except TimeoutError:
            raise AssertionError(f"a {kind} at {machine.name} got no answer") from None
        took = (now_s() - began_s) / cluster.settings.round_trip_s
        limit = ROUND_TRIPS[kind] + SKIPPED_WRITE_ROUND_TRIPS * (store.auth.revision - auth_revision)
        assert took <= limit, f"a {kind} at {machine.name} took {took:.1f} round trips, more than {limit}"

    key = f"probe/{machine.name}"
    async with (
        cluster.client([machine.endpoint]) as client,
        Coordinator(machine.coordinator_url) as coordinator,
    ):
        await (client.put(key) if may_write else client.get(key))  # connects, logs in and opens a session
        store = machine.store
        async with promptly("read"):
            await client.get_prefix(key)
        if may_write:
            await _write_in_every_way(client, key, promptly)
            async with promptly("saga"):
                await coordinator.run(transactions.plain_saga())


async def _write_in_every_way(client, key, promptly):
    async with promptly("write"):
        revision = (await client.put(key)).header.revision
    async with promptly("watch"), aclosing(client.watch(key, start_revision=revision)) as events:
        await anext(events)
    async with promptly("write"):
        await client.txn(Txn().when(Compare("MOD", key, "=", revision)).then(Put(key)))
    async with promptly("write"):
        await client.delete(key)
    async with promptly("lease"):
        await client.lease_keep_alive(lease := await client.lease_grant(5))
        await client.lease_revoke(lease)
    async with promptly("lock"), client.lock(key, ttl_s=5):
        pass
