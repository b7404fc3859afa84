"""Judges whether a healthy majority serves every kind of call promptly, whatever ails the other members, and
also if no other call follows."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from functools import partial

import ngrpc
from kvstore.client import AckSettings, ClientError, Compare, Put, RequestRefused, Txn
from kvstore.client.connection import REQUIRE_LEADER, WATCH
from kvstore.errors import NO_LEADER
from kvstore.pb.rpc_pb2 import WatchRequest
from quorumlog import Coordinator, TransactionError
from tests.cluster_simulator.clients.plain_calls import log_in
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.faults import untroubled
from tests.cluster_simulator.loads import HEALTHY_DISKS_S
from tests.cluster_simulator.settings import draw_policy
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
ERRORS = (ClientError, TransactionError, ngrpc.AioRpcError, AssertionError)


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
    relapses = []
    while len(relapses) <= RELAPSES_MAX:
        await eventually(serve_round, what, ERRORS)
        try:
            for _ in range(ROUNDS - 1):
                await asyncio.sleep(1)
                writable = await serve_round()
            return writable
        except ERRORS as error:
            cluster.world.note(f"relapse: {error}")
            relapses.append(str(error))
    raise AssertionError(f"only now and then, {what}: {'; '.join(relapses)}")


async def lone_client(cluster, transactions):
    """Make one call at a time, with pauses. Under each ack policy, each member has the slowest disk once.
    In one more round all disks are fast, which makes the limits tight."""
    random, zones = cluster.random, cluster.settings.zones[: cluster.settings.voters]
    while True:
        voters = [each for each in cluster.health.voters if each in untroubled(cluster)]
        machine, policy, began_s = cluster.pick(voters), draw_policy(random, zones), now_s()
        if random.random() < 0.2 or not meets(policy, [cluster.zones[each] for each in voters]):
            policy = None
        cluster.settings = cluster.settings._replace(policy=policy)
        try:
            async with cluster.client([machine.endpoint]) as client:
                calls = TimedCalls(cluster, machine, client, pauses_s=(0, 0.02, 0.1, 0.4))
                change = partial(client.ack_set, policy or AckSettings(replicas=0, rules=()))
                await eventually(change, "all labels are published", RequestRefused)
                await client.put(calls.key)  # opens a session
                for slowest in random.sample([*voters, None], len(voters) + 1):
                    disks_s = HEALTHY_DISKS_S if slowest else HEALTHY_DISKS_S[:1]
                    cluster.settings = cluster.settings._replace(disks_s=disks_s)
                    cluster.draw_disks(slowest)
                    await calls.read()
                    await calls.write()
                if random.random() < 0.4:  # they leave work for the background, which heals lost wake-ups
                    await calls.use_services(transactions)
        except ERRORS as error:
            cluster.health.judge(str(error), began_s, [machine])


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
    async with cluster.client([machine.endpoint]) as client:
        calls = TimedCalls(cluster, machine, client)
        await (client.put if may_write else client.get)(calls.key)  # connects, logs in and opens a session
        await calls.read()
        if may_write:
            await calls.write()
            await calls.use_services(transactions)


class TimedCalls:
    """Calls to one member, each with a limit in round trips."""

    def __init__(self, cluster, machine, client, pauses_s=(0,)):
        self._cluster, self._machine, self._client, self._pauses_s = cluster, machine, client, pauses_s
        self.key = f"probe/{machine.name}"

    async def read(self):
        async with self._promptly("read"):
            await self._cluster.random.choice((self._client.get, self._client.get_prefix))(self.key)

    async def write(self):
        client, key = self._client, self.key
        async with self._promptly("write"):
            revision = (await client.put(key)).header.revision
        async with aclosing(client.watch(key, start_revision=revision)) as events:
            async with self._promptly("watch"):
                await anext(events)
            async with self._promptly("write"):
                await client.txn(Txn().when(Compare("MOD", key, "=", revision)).then(Put(key)))
                await anext(events)
        async with self._promptly("write"):
            await client.delete(key)

    async def use_services(self, transactions):
        client = self._client
        async with self._promptly("lease"):
            await client.lease_keep_alive(lease := await client.lease_grant(5))
            await client.lease_revoke(lease)
        async with self._promptly("lock"), client.lock(self.key, ttl_s=5):
            pass
        async with (
            Coordinator(self._machine.coordinator_url, token=self._machine.token) as coordinator,
            self._promptly("saga"),
        ):
            await coordinator.run(transactions.plain_saga())

    @asynccontextmanager
    async def _promptly(self, kind):
        cluster, store, what = self._cluster, self._machine.store, f"a {kind} at {self._machine.name}"
        await asyncio.sleep(cluster.random.uniform(0, cluster.random.choice(self._pauses_s)))
        began_s, auth_revision = now_s(), store.auth.revision
        try:
            async with asyncio.timeout(10):
                yield
        except TimeoutError:
            raise AssertionError(f"{what} got no answer") from None
        took = (now_s() - began_s) / cluster.settings.round_trip_s
        limit = ROUND_TRIPS[kind] + SKIPPED_WRITE_ROUND_TRIPS * (store.auth.revision - auth_revision)
        assert took <= limit, f"{what} took {took:.1f} round trips, more than {limit}"
        cluster.counts["timed calls"] += 1
