"""Clients that use one feature each until a trial is over, and check what they are told."""

import asyncio
import itertools
import random
from contextlib import aclosing, contextmanager, suppress

from kvstore.client import (
    ClientError,
    Compare,
    HistoryCompacted,
    LeaseLost,
    NothingWritten,
    PolicyUnmet,
    Put,
    Txn,
)
from kvstore.client.connection import Method
from kvstore.pb import election_pb2, lock_pb2, rpc_pb2
from quorumlog import Coordinator, Saga, TransactionError
from raft import AckState, OnTimeout, WaitPoint
from tests.cluster_simulator.world.loop import now_s, until
from tests.sites.cluster import ZONES
from tests.sites.conditions import check_status, lock_ttl_s, timeout_s

LOCK = Method("/v3lockpb.Lock/Lock", lock_pb2.LockResponse, True)
CAMPAIGN = Method("/v3electionpb.Election/Campaign", election_pb2.CampaignResponse, True)
ROLE_ADD = Method("/etcdserverpb.Auth/RoleAdd", rpc_pb2.AuthRoleAddResponse, True)


class Trial:
    def __init__(self, sites, condition):
        self.sites, self.condition, self.is_over = sites, condition, False
        policy = sites.policy
        self.hides = policy.wait_point is WaitPoint.BEFORE_APPLY
        self.fails = policy.is_on and policy.on_timeout is OnTimeout.FAIL and not condition.meets_policy

    async def run(self, features):
        async with asyncio.TaskGroup() as tasks:
            for feature in features:
                tasks.create_task(self._use(feature))
            await asyncio.sleep(random.uniform(2, 3))
            await self.condition.happen(self.sites)
            await asyncio.sleep(3)
            await until(lambda: self.sites.leader.node.acks.settings.state is AckState.SYNC, "sync")
            await asyncio.sleep(1)
            check_status(self.sites, "")
            self.is_over = True

    async def _use(self, feature):
        async with self.sites.client() as client:
            await feature(self, client)

    async def rounds(self, pause_s):
        for number in itertools.count():
            if self.is_over:
                return
            yield number
            await asyncio.sleep(random.uniform(0, 2 * pause_s))

    @property
    def may_fail(self):
        return self.fails or not self.condition.keeps_leader

    @property
    def may_lose(self):
        return self.sites.report.get("may_lack_acknowledged_writes", False)

    @contextmanager
    def writing(self):
        try:
            yield
        except (ClientError, TransactionError) as error:
            assert self.may_fail, f"a write failed: {error}"


async def puts(trial, client):
    met, acknowledged, refused = set(), set(), set()
    async for number in trial.rounds(0.1):
        key = b"put/%d" % number
        with trial.writing():
            try:
                ack = (await client.put(key, "")).ack
            except ClientError as error:
                refused |= {key} if error.applied == "no" else set()
                raise
            (met if ack and ack.met == "yes" else acknowledged).add(key)
    kept = {kv.key for kv in await client.get_prefix("put/")}
    assert met <= kept and (acknowledged <= kept or trial.may_lose), "an acknowledged write is lost"
    assert kept and not refused & kept


async def competing_txns(trial, client):
    """Three callers claim each seat. Whoever is told that it has won or lost, has."""

    async def claim(seat, name):
        txn = Txn().when(Compare("VERSION", seat, "=", 0)).then(Put(seat, name))
        with trial.writing():
            try:
                return (await client.txn(txn)).succeeded
            except (PolicyUnmet, NothingWritten) as error:
                assert (error.applied == "yes") == error.succeeded, "a loser is told that its txn is applied"
                assert trial.may_fail
                return error.succeeded

    names, told = (b"ann", b"bob", b"eve"), {}
    async for number in trial.rounds(0.5):
        seat = b"seat/%d" % number
        told[seat] = await asyncio.gather(*(claim(seat, name) for name in names))
    owners = {kv.key: kv.value for kv in await client.get_prefix("seat/")}
    assert owners
    # A recovery may lose a write that missed the policy.
    for seat, answers in () if trial.sites.report else told.items():
        for name, has_won in zip(names, answers, strict=True):
            assert has_won in (None, owners.get(seat) == name), "a caller is told the wrong branch"


async def range_reads(trial, client):
    """At every member, a read of a prefix either fails or has all that was acknowledged before it began."""
    acknowledged, answered = set(), set()

    async def write():
        async for number in trial.rounds(0.5):
            with trial.writing():
                await client.put(key := b"range/%d" % number, "")
                acknowledged.add(key)

    async def read(name):
        async with trial.sites.client([name]) as reader:
            async for _ in trial.rounds(0.2):
                expected, was_cut = set(acknowledged), trial.sites.is_cut
                with suppress(ClientError):
                    found = {kv.key for kv in await reader.get_prefix("range/", timeout_s=0.6)}
                    assert expected <= found or trial.may_lose, f"a range read at {name} is stale"
                    assert not (name == "n3" and was_cut and trial.sites.is_cut), "a minority has answered"
                    answered.add(name)

    await asyncio.gather(write(), *map(read, ZONES))
    assert acknowledged and answered == {*ZONES}


async def hidden_writes(trial, client):
    """Under before_apply, the leader shows nothing that the second site lacks, until the policy degrades."""
    sites, before = trial.sites, None
    async for _ in trial.rounds(0.1):
        leader = sites.leader
        if (
            trial.hides
            and sites.is_cut
            and leader
            and leader.node.acks.settings.state is not AckState.DEGRADED
        ):
            # What was on its way when the link was cut may still be committed.
            if before is None or before[0] != leader.node.term:
                before = leader.node.term, leader.node.status().last_index
            assert leader.store.applied_index <= before[1], "a hidden write is exposed"
        else:
            before = None


async def watches(trial, client):
    seen, copy = [], []

    async def follow():
        async with aclosing(client.follow_prefix("config/")) as results:
            async for result in results:
                seen[:] = result.kvs

    async def follow_by_hand():
        """Open a new watch after each failure, as a client that knows nothing but the revision."""
        while True:
            with suppress(ClientError):
                found = await client.get_prefix("config/")
                copy[:], revision = found.kvs, found.header.revision
                while True:
                    try:
                        events = client.watch_prefix("config/", start_revision=revision + 1, tell_stale=True)
                        async with aclosing(events):
                            while (event := await anext(events)).kind == "PUT":
                                copy.append(event.kv)
                                revision = event.revision
                    except HistoryCompacted:
                        break
                    except ClientError:
                        await asyncio.sleep(0.1)
            await asyncio.sleep(0.1)

    following = asyncio.gather(follow(), follow_by_hand())
    async for number in trial.rounds(0.5):
        with trial.writing():
            await client.put(f"config/{number}", "")
    await asyncio.sleep(2)
    assert following.cancel()
    await asyncio.gather(following, return_exceptions=True)
    assert {*seen} == {*copy} == {*await client.get_prefix("config/")} != set(), (
        "a watcher has other keys than the store"
    )


async def contended_lock(trial, client):
    holders, tokens = [], [0]

    async def contend():
        async for _ in trial.rounds(0.3):
            with suppress(ClientError):
                async with client.lock("contended", ttl_s=lock_ttl_s(trial.sites)) as lock:
                    assert not holders, "two hold the lock"
                    assert lock.token > tokens[-1], "a fencing token has fallen"
                    tokens.append(lock.token)
                    holders.append(lock)
                    try:
                        await asyncio.sleep(random.uniform(0, 1.5))
                    finally:
                        holders.remove(lock)

    await asyncio.gather(contend(), contend())
    assert len(tokens) > 2


async def held_lock(trial, client):
    try:
        async with client.lock("held", ttl_s=lock_ttl_s(trial.sites)):
            await until(lambda: trial.is_over, "the end", 600)
    except LeaseLost:
        may_lose = (trial.hides and trial.fails) or not trial.condition.keeps_leader
        assert may_lose, "a living holder has lost its lock"


async def expiry(trial, client):
    ttl_s, sent_s = 15, now_s()
    await client.put("expiring", "", lease=await client.lease_grant(ttl_s))
    granted_s, sites, term = now_s(), trial.sites, trial.sites.leader.node.term
    await asyncio.sleep(1)
    await until(lambda: sites.leader and not sites.leader.store.get_nowait(b"expiring"), "expiry", 200)
    assert now_s() >= sent_s + ttl_s, "a lease has expired early"
    if trial.condition.keeps_leader and (trial.condition.meets_policy or not trial.hides):
        commits_s = 0.8 if trial.hides else 0.1
        moves_s = sites.leader.node.term - term  # each costs up to two intervals of the lease clock
        assert now_s() <= granted_s + ttl_s + 1.1 + commits_s + moves_s, "a lease has expired late"


async def lock_calls(trial, client):
    """A session that outlives its calls holds one lock, asks for that again, and asks for others."""
    session, failed, write = await client.lease_grant(600), [], client._calls.write
    own = (await write(LOCK, lock_pb2.LockRequest(name=b"own", lease=session)))[0]
    async for number in trial.rounds(0.3):
        name = b"call-%d" % number
        method, request = random.choice(
            ((LOCK, lock_pb2.LockRequest), (CAMPAIGN, election_pb2.CampaignRequest))
        )
        patience_s = random.choice((1, timeout_s(trial.sites) + 2))
        calls = (write(method, request(name=each, lease=session), patience_s) for each in (name, b"own"))
        outcome, _ = await asyncio.gather(*calls, return_exceptions=True)
        if isinstance(outcome, Exception):
            failed.append((name, outcome))
    kept = await client.get(own.key)
    assert kept and kept.create_revision == own.token, "a failed call has removed an earlier key"
    for name, error in failed if trial.condition.keeps_leader else ():
        left = (await client.get_prefix(name + b"/")).kvs
        assert not left, f"a failed call holds its lock: {error}, {left}"


async def roles(trial, client):
    added = set()
    async for number in trial.rounds(1):
        with trial.writing():
            await client._calls.write(ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name=f"role-{number}"))
            added.add(f"role-{number}")
    assert added and (added <= trial.sites.leader.store.auth.roles.keys() or trial.may_lose), "a role is lost"


async def sagas(trial, client):
    sites, acknowledged, url = trial.sites, [], f"{trial.sites.participant.url}/done"
    async for number in trial.rounds(0.5):
        if member := sites.running.get("n2") or sites.leader:
            saga = Saga(gid=f"saga-{number}").step(url, compensate=url).step(url, compensate=url)
            async with Coordinator(member.coordinator_url, token=member.token) as coordinator:
                with trial.writing():
                    ack = await coordinator.submit(saga)
                    acknowledged.append((saga.gid, sites.policy.is_on and not ack.is_degraded))
    assert acknowledged
    for gid, is_met in acknowledged:
        if is_met or not trial.may_lose:
            await sites.leader.coordinator.wait(gid, 60)
            assert (await sites.leader.coordinator.get(gid)).status.value == "succeed", "a saga is lost"
            assert {call.branch for call in sites.participant.calls[gid] if call.op == "action"} == {
                "01",
                "02",
            }


FEATURES = (
    puts,
    competing_txns,
    range_reads,
    hidden_writes,
    watches,
    contended_lock,
    held_lock,
    expiry,
    lock_calls,
    roles,
    sagas,
)
