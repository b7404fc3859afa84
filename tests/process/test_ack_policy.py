"""The ack policy of whole members: rows A1 to A9 of the fault matrix.

The tests pause or kill members or cut them off. Members report which writes wait, so
no test depends on the clock.
"""

import asyncio
import time

import pytest

from kvstore.pb import ack_pb2
from raft import describe_cluster
from raft.transport.address import address_of
from tests.cluster_simulator.scripted import on_virtual_time
from tests.process.conftest import MakeCluster
from tests.support.cluster.ack_client import AckClient, Told
from tests.support.cluster.cluster import LocalCluster, wait_until
from tests.support.cluster.cuts import apart

pytestmark = pytest.mark.ours

PATIENT_MS = 4000
"""The time limit for a write that should satisfy the policy, even on slow disks. It is shorter than the
deadline of a call."""

ZONES = ("zone=a", "zone=a", "zone=dr")


async def start(cluster: LocalCluster, *, labels: tuple[str, ...] = ZONES) -> int:
    """Start all members, and return the leader."""
    for index, text in enumerate(labels):
        cluster.start(index, labels=text)
    await cluster.wait_healthy()
    return await cluster.leader()


async def wait_labels(acks: AckClient, index: int, wanted: set[tuple[str, str]]) -> None:
    """Return when the labels include these and each member has some."""

    async def there() -> bool:
        members = (await acks.status(index)).members
        found = {(label.name, label.value) for member in members for label in member.labels}
        return wanted <= found and all(len(member.labels) == 1 for member in members)

    await wait_until(there, f"the labels {wanted} are committed")


async def wait_quiet(cluster: LocalCluster, acks: AckClient, index: int) -> None:
    """Return when the members have no more entries of their own to commit: their labels and the ids of
    their data directories. Such an entry would release all writes that wait before it."""
    await wait_labels(acks, index, {("zone", "a"), ("zone", "dr")})

    async def are_known() -> bool:
        address = address_of(cluster.members[index].peer_url)
        return all(member.incarnation for member in (await describe_cluster(address, timeout_s=10)).members)

    await wait_until(are_known, "the configuration has each member's data directory")


@pytest.mark.slow
async def test_a_failing_policy_says_that_the_write_is_applied(make_cluster: MakeCluster) -> None:
    """A1 and A9, and what a single write may request."""
    cluster = make_cluster()
    leader = await start(cluster)
    first, second = cluster.others(leader)
    async with AckClient(cluster) as acks:
        await wait_labels(acks, leader, {("zone", "a"), ("zone", "dr")})
        # A9: values that do not exist
        told = await acks.set(first, replicas=3)
        assert told.code == "FAILED_PRECONDITION" and "3" in told.text and "2" in told.text, told
        told = await acks.set(first, ("zone", "moon", 1))
        assert told.code == "FAILED_PRECONDITION" and "zone=moon" in told.text, told
        assert (await acks.set(first, ("zone", "", 2), replicas=2, wait_timeout_ms=PATIENT_MS)).is_ok
        told = await acks.put(second, b"a")
        assert (told.code, told.met, told.trailers["quorumlog-acked"], told.state) == (
            "OK",
            "yes",
            "2",
            "sync",
        )

        # A1
        cluster.pause(second)
        assert (await acks.set(first, ("zone", "", 2), replicas=2, wait_timeout_ms=400)).is_ok
        told = await acks.put(first, b"b")
        # The missing member may be the only one in its zone. Then the text also names the rule.
        assert told.code == "ABORTED" and "committed, ack policy unmet (acked 1 of 2, " in told.text, told
        assert told.text.endswith("revision 3)"), told
        assert (told.applied, told.met, told.state) == ("yes", "no", "sync")
        assert told.trailers["quorumlog-retryable"] == "false"
        assert await acks.get(leader, b"b") == b"v"
        counters = await acks.counters(first)
        assert (counters["policy_failed_tx"], counters["wait_timeouts"]) == (1, 1)
        cluster.resume(second)
        assert (await acks.wait_ok(leader, b"c")).met == "yes"

        # one write with its own policy, in a cluster without one
        assert (await acks.set(second, replicas=0)).is_ok
        assert (await acks.put(first, b"d")).trailers == {}
        told = await acks.put(first, b"d", x_ack_replicas="2", x_ack_stage="applied", x_ack_timeout_ms="4000")
        assert (told.code, told.met, told.state, told.trailers["quorumlog-acked"]) == (
            "OK",
            "yes",
            "off",
            "2",
        )
        for index in range(3):
            assert await acks.get(index, b"d", serializable=True) == b"v"
        cluster.kill(second)
        told = await acks.put(first, b"e", x_ack_replicas="2", x_ack_timeout_ms="300")
        assert (told.code, told.met, told.state, told.applied) == ("ABORTED", "no", "off", "yes")
        assert (await acks.put(first, b"f", x_ack_replicas="1", x_ack_timeout_ms="4000")).met == "yes"

        # new labels at a start replace the old ones
        cluster.start(second, labels="rack=7")
        await wait_labels(acks, leader, {("rack", "7")})


@pytest.mark.slow
@on_virtual_time
async def test_parts_of_the_policy_that_are_set_at_once_are_all_set(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    await start(cluster, labels=("x=1",) * 3)
    async with AckClient(cluster) as acks:
        for round in range(1, 6):
            told = await asyncio.gather(
                acks.set(0, replicas=1 + round % 2),
                acks.set(1, wait_timeout_ms=1000 + round),
                acks.set(2, recover_hold_ms=2000 + round),
            )
            assert all(one.is_ok for one in told), told
            assert (await acks.put(0, b"a")).is_ok  # now all members have applied it
            settings = (await acks.status(0)).settings
            found = settings.replicas, settings.wait_timeout_ms, settings.recover_hold_ms
            assert found == (1 + round % 2, 1000 + round, 2000 + round)


@pytest.mark.slow
@on_virtual_time
async def test_a_degrading_policy_reports_its_state(make_cluster: MakeCluster) -> None:
    """A2, A3, and A5 while degraded."""
    cluster = make_cluster()
    leader = await start(cluster, labels=("x=1",) * 3)
    first, second = cluster.others(leader)
    async with AckClient(cluster) as acks:
        degrade = {"on_timeout": ack_pb2.DEGRADE, "recover_hold_ms": 500}
        assert (await acks.set(first, replicas=2, wait_timeout_ms=PATIENT_MS, **degrade)).is_ok
        assert (await acks.put(first, b"a")).met == "yes"
        cluster.kill(second)
        assert (await acks.set(first, replicas=2, wait_timeout_ms=300, **degrade)).is_ok
        told = await acks.put(first, b"b")
        assert (told.code, told.met, told.state) == ("OK", "no", "degraded"), told
        assert (await acks.counters(leader))["no_times"] == 1
        told = await acks.put(leader, b"c")
        assert (told.code, told.met, told.state) == ("OK", "no", "degraded")

        # A3: without a majority, no mode gives an answer
        cluster.kill(leader)
        told = await acks.put(first, b"d", timeout_s=3.0)
        assert not told.is_ok and told.met is None and told.applied in ("no", "unknown"), told
        assert (await acks.status(first)).state == ack_pb2.DEGRADED

        # A5: the next leader knows the state
        cluster.start(leader)
        await cluster.wait_healthy([first, leader])
        await acks.wait_state([first, leader], ack_pb2.DEGRADED)
        assert (await acks.wait_ok(first, b"e")).state == "degraded"
        cluster.start(second)
        await cluster.wait_healthy()
        await acks.wait_state([first, leader, second], ack_pb2.SYNC)
        assert (await acks.set(first, replicas=2, wait_timeout_ms=PATIENT_MS, **degrade)).is_ok
        assert (await acks.wait_ok(second, b"f")).met == "yes"


@pytest.mark.slow
@on_virtual_time
async def test_an_unstable_follower_does_not_make_the_policy_state_flap(make_cluster: MakeCluster) -> None:
    """A4. Again and again, the follower returns for less than the hold time."""
    cluster = make_cluster()
    leader = await start(cluster, labels=("x=1",) * 3)
    _, flapping = cluster.others(leader)
    hold_s = 2.0
    async with AckClient(cluster) as acks:
        degrade = {
            "on_timeout": ack_pb2.DEGRADE,
            "wait_timeout_ms": 100,
            "recover_hold_ms": int(hold_s * 1000),
        }
        assert (await acks.set(leader, replicas=2, **degrade)).is_ok
        begin_s = time.monotonic()
        before = (await acks.counters(leader))["state_changes_total"]
        for round in range(12):
            cluster.pause(flapping)

            async def missed(key: bytes = b"%d" % round) -> bool:
                return (await acks.put(leader, key)).met == "no"

            await wait_until(missed, "a write is answered as not met")
            cluster.resume(flapping)

            async def there(key: bytes = b"%d again" % round) -> bool:
                told = await acks.put(leader, key, x_ack_replicas="2")
                return told.is_ok and told.trailers["quorumlog-acked"] == "2"

            await wait_until(there, "it has a write again")
        changes = (await acks.counters(leader))["state_changes_total"] - before
        # This holds on slow machines too: the leader's clock is no faster than ours.
        holds = (time.monotonic() - begin_s) / hold_s
        assert 1 <= changes <= 2 * holds + 3
        await acks.wait_state(range(3), ack_pb2.SYNC)
        assert (await acks.set(leader, replicas=2, **degrade | {"wait_timeout_ms": PATIENT_MS})).is_ok
        assert (await acks.wait_ok(leader, b"end")).met == "yes"
        await acks.equal(range(3))


@pytest.mark.slow
@on_virtual_time
async def test_waiting_writes_are_invisible_until_applied(make_cluster: MakeCluster) -> None:
    """A6."""
    cluster = make_cluster()
    leader = await start(cluster)
    reader, missing = cluster.others(leader)
    async with AckClient(cluster) as acks:
        await wait_quiet(cluster, acks, leader)
        assert (
            await acks.set(leader, replicas=2, wait_point=ack_pb2.BEFORE_APPLY, wait_timeout_ms=4000)
        ).is_ok
        assert (await acks.put(leader, b"before")).met == "yes"
        cluster.pause(missing)
        waiting = asyncio.ensure_future(acks.put(leader, b"k"))

        async def has_it() -> bool:
            status = await acks.status(leader)
            has = {member.ID: member.persisted_index for member in status.members if member.is_known}
            return sum(index > status.commit_index for index in has.values()) == 2

        await wait_until(has_it, "a majority has the write")
        for index in (leader, reader):
            assert await acks.get(index, b"k", serializable=True) is None
            assert await acks.get(index, b"k") is None
        assert not waiting.done()
        cluster.resume(missing)
        told = await waiting
        assert (told.code, told.met) == ("OK", "yes"), told
        assert await acks.get(reader, b"k") == b"v"

        # fail: waiting writes are released, and new ones are refused
        assert (await acks.set(leader, replicas=2, wait_timeout_ms=300)).is_ok
        cluster.pause(missing)
        told = await acks.put(reader, b"l")
        assert (told.code, told.met, told.applied) == ("ABORTED", "no", "yes"), told
        assert await acks.get(leader, b"l") == b"v"
        told = await acks.put(leader, b"m")
        assert (told.code, told.applied) == ("UNAVAILABLE", "no") and "ack policy" in told.text, told
        assert await acks.get(leader, b"m") is None
        cluster.resume(missing)
        assert (await acks.wait_ok(leader, b"n")).met == "yes"


@pytest.mark.slow
@on_virtual_time
async def test_a_write_that_waits_during_a_change_of_leader_never_succeeds(make_cluster: MakeCluster) -> None:
    """A5 with a waiting write, and A7: when the old leader returns, it loses the entries that only it
    had."""
    cluster = make_cluster(size=5)
    leader = await start(cluster, labels=("x=1",) * 5)
    asked, missing, *_ = cluster.others(leader)
    async with AckClient(cluster) as acks:
        assert (await acks.set(asked, replicas=4, wait_timeout_ms=15_000)).is_ok
        cluster.pause(missing)
        waiting = asyncio.ensure_future(acks.put(asked, b"k", timeout_s=20.0))

        async def applied() -> bool:
            return (await acks.counters(asked))["wait_sessions"] == 1

        await wait_until(applied, "the write waits")
        cluster.kill(leader)
        told = await waiting
        assert (told.code, told.met, told.applied) == ("ABORTED", "unknown", "yes"), told
        assert (
            "committed, ack policy unknown: the leader changed, or this member stopped (revision 2)"
            in told.text
        )
        assert await acks.get(asked, b"k") == b"v"
        cluster.resume(missing)
        cluster.start(leader)
        await cluster.wait_healthy()

        # A7
        assert (await acks.set(asked, replicas=0)).is_ok
        old = await cluster.leader()
        cluster.cut(apart([[old], cluster.others(old)]))
        tail = asyncio.ensure_future(acks.put(old, b"tail", timeout_s=3.0))
        new = await cluster.leader(among=cluster.others(old))
        told = await tail
        assert not told.is_ok and told.applied in ("no", "unknown"), told
        cluster.kill(old)
        assert (await acks.wait_ok(new, b"after")).is_ok
        cluster.cut([])
        cluster.start(old)
        await cluster.wait_healthy()
        await acks.equal(range(5))
        assert await acks.get(old, b"tail") is None
        assert await acks.get(old, b"after") == b"v"


@pytest.mark.slow
@on_virtual_time
async def test_lost_leader_only_writes_are_reported(make_cluster: MakeCluster) -> None:
    """A8."""
    unsafe = ("--unsafe-allow-leader-ack", "--max-unreplicated-ms", "3000")
    cluster = make_cluster(election_ms=3000, extra_args=unsafe)
    leader = await start(cluster)
    rest = cluster.others(leader)
    async with AckClient(cluster) as acks:
        told = await acks.put(leader, b"first", x_ack="leader")
        assert told.is_ok and told.trailers["quorumlog-ack"] == "leader", told
        committed = told.place
        told = await acks.put(rest[0], b"elsewhere", x_ack="leader")
        assert (told.code, told.applied) == ("UNAVAILABLE", "no"), told

        cluster.cut(apart([[leader], rest]))
        puts = [acks.put(leader, b"lost/%d" % i, x_ack="leader") for i in range(100)]
        answers: list[Told] = await asyncio.gather(*puts)
        places = {answer.place for answer in answers if answer.is_ok}
        assert places, answers[0]
        assert all(answer.is_ok or answer.applied == "no" for answer in answers), answers
        assert await acks.get(leader, b"lost/0", serializable=True) is None
        new = await cluster.leader(among=rest)
        assert (await acks.wait_ok(new, b"after")).is_ok
        cluster.cut([])
        await cluster.wait_healthy()
        await acks.equal(range(3))
        fates = ack_pb2.ConfirmWriteResponse
        for index in range(3):
            found = [await acks.fate(index, place) for place in sorted(places)]
            assert found == [fates.LOST] * len(places)
            assert await acks.fate(index, committed) == fates.COMMITTED
        assert await acks.get(new, b"lost/0") is None

        async def counted() -> bool:
            return (await acks.counters(leader))["leader_ack_lost"] == len(places)

        await wait_until(counted, "the losses are counted")
