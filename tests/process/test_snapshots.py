"""Snapshots between real processes. Acknowledged writes survive if either side is killed or paused during
a transfer."""

import asyncio
import shutil
from pathlib import Path

import grpc.aio
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import ALL, Rpc
from tests.cluster_simulator.scripted import on_virtual_time
from tests.process.backups import restore, snapshot
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, Member, started, wait_until
from tests.support.cluster.lagging_member import (
    INSTALLED,
    LOST,
    SENDS,
    SMALL_LOG,
    Filler,
    Output,
    active_slot,
    connections,
    segments,
    state_bytes,
    verify_all,
    wait_incoming,
    writing,
)

pytestmark = [pytest.mark.ours, pytest.mark.slow]

FILL_TXNS = 240
"""4 MB of keys and values, which are about 40 pieces of a snapshot."""
BYTES_PER_S = 2_500_000
"""A transfer then lasts two seconds, or five when four clusters load the machine."""
SLOW_BYTES_PER_S = 1_000_000
TAIL = 400
"""The number of entries that only one member has."""
STAGES = (0.01, 0.5, 0.9)
"""The parts of a transfer after which it is interrupted. The rest after the last one takes a fifth of a
second, and a test process that has to wait longer for a processor would miss it. (tests/raft/runtime
interrupts at exact pieces.)"""


async def filled(
    make_cluster: MakeCluster,
    *,
    txns: int = FILL_TXNS,
    election_ms: int = 2000,
    bytes_per_s: int = BYTES_PER_S,
) -> tuple[LocalCluster, Filler]:
    """Return a running cluster with data, and its writer. The election timeout is long, because an
    unexpected new leader would restart a transfer."""
    cluster = make_cluster(
        heartbeat_ms=50,
        election_ms=election_ms,
        extra_args=[*SMALL_LOG, "--snapshot-bytes-per-second", str(bytes_per_s)],
    )
    await started(cluster)
    filler = Filler(cluster)
    await filler.write(txns)
    return cluster, filler


async def left_behind(cluster: LocalCluster, filler: Filler) -> int:
    """Kill a follower, and write until no log contains its next entry. Return its index."""
    victim = (await cluster.leader() + 1) % 3
    cluster.kill(victim)
    await filler.cut_logs(cluster.others(victim))
    return victim


async def test_a_follower_comes_back_by_a_snapshot_while_writes_go_on(make_cluster: MakeCluster) -> None:
    """Twice: the second snapshot replaces a state and a log that came from the first one."""
    cluster, filler = await filled(make_cluster)
    for _ in range(2):
        victim = await left_behind(cluster, filler)
        member = cluster.members[victim]
        said = Output(member)
        cluster.start(victim)
        async with writing(filler, cluster.others(victim)):
            await wait_incoming(member, 1)
            during = len(filler.acknowledged)
            await said.wait(INSTALLED)
            assert len(filler.acknowledged) > during, "nothing was written while the snapshot was on its way"
            await cluster.wait_healthy([victim])
        await filler.cut_logs([victim])
        await verify_all(cluster, filler)


@on_virtual_time
async def test_the_receiver_is_killed_on_the_way(make_cluster: MakeCluster) -> None:
    cluster, filler = await filled(make_cluster, bytes_per_s=SLOW_BYTES_PER_S)
    victim = await left_behind(cluster, filler)
    said = Output(cluster.members[victim])
    for stage in STAGES:
        cluster.start(victim)
        await wait_incoming(cluster.members[victim], stage * state_bytes(filler))
        cluster.kill(victim)
    cluster.start(victim)
    await said.wait(INSTALLED)
    await verify_all(cluster, filler)
    # A killed receiver starts again, because it cannot continue a partial state.
    assert said.count(SENDS) == said.count("from the beginning") == len(STAGES) + 1


@on_virtual_time
async def test_the_sender_is_killed_on_the_way(make_cluster: MakeCluster) -> None:
    """Each time, the next leader starts with its own state, which has another number."""
    cluster, filler = await filled(make_cluster, bytes_per_s=SLOW_BYTES_PER_S)
    victim = await left_behind(cluster, filler)
    said = Output(cluster.members[victim])
    cluster.start(victim)
    for number, stage in enumerate(STAGES):
        await said.wait(SENDS, number + 1)
        sender = await cluster.leader(among=cluster.others(victim))
        await wait_incoming(cluster.members[victim], stage * state_bytes(filler))
        cluster.kill(sender)
        cluster.start(sender)
    await said.wait(INSTALLED)
    await verify_all(cluster, filler)


async def test_either_side_stands_still_on_the_way(make_cluster: MakeCluster) -> None:
    """The pause is longer than the other side waits. Four clusters run at the same time, because the test
    mostly waits."""
    await asyncio.gather(
        receiver_stands_still(make_cluster), *(sender_stands_still(make_cluster, stage) for stage in STAGES)
    )


async def receiver_stands_still(make_cluster: MakeCluster) -> None:
    """The receiver is paused. The sender keeps its state and continues after the last piece that arrived."""
    cluster, filler = await filled(make_cluster, election_ms=3000, bytes_per_s=SLOW_BYTES_PER_S)
    victim = await left_behind(cluster, filler)
    member = cluster.members[victim]
    said = Output(member)
    cluster.start(victim)
    for number, stage in enumerate(STAGES):
        await said.wait(SENDS, number + 1)
        sender = cluster.members[await cluster.leader(among=cluster.others(victim))]
        await wait_incoming(member, stage * state_bytes(filler))
        cluster.pause(victim)
        before = connections(sender, member.peer_port)
        assert len(before) > 1, "a pipe and a stream were to be open"

        async def given_up(sender: Member = sender, before: set[str] = before) -> bool:
            return not before & connections(sender, member.peer_port)

        await wait_until(given_up, "the sender takes it for dead")
        cluster.resume(victim)
    await said.wait(INSTALLED)
    await verify_all(cluster, filler)
    begins = said.numbers(SENDS + r" \d+, from piece (\d+) onward")
    # At the last stage, all remaining pieces had been sent before and arrived when it continued.
    assert len(begins) >= len(STAGES) - 1 and begins == sorted(set(begins)), begins


async def sender_stands_still(make_cluster: MakeCluster, stage: float) -> None:
    """The sender is paused. Another member becomes leader and sends its own state, while writes continue.
    When the first sender continues, its state is old, and it sends pieces until it is refused."""
    cluster, filler = await filled(make_cluster, election_ms=3000, bytes_per_s=SLOW_BYTES_PER_S)
    victim = await left_behind(cluster, filler)
    member = cluster.members[victim]
    said = Output(member)
    cluster.start(victim)
    await said.wait(SENDS)
    sender = await cluster.leader(among=cluster.others(victim))
    await wait_incoming(member, stage * state_bytes(filler))
    cluster.pause(sender)
    await said.wait(INSTALLED)
    awake = cluster.others(sender)
    await filler.write(3, awake)
    cluster.resume(sender)
    await verify_all(cluster, filler)
    sent = said.numbers(SENDS + r" (\d+)")
    assert said.numbers(r"caught up to log entry (\d+) by") == [max(sent)]


@on_virtual_time
async def test_a_diverged_log_is_replaced_by_a_snapshot(make_cluster: MakeCluster) -> None:
    """A leader dies with hundreds of entries that nobody else has. The others continue from the entry
    before them and shorten their logs. The old leader then receives a snapshot that ends *below* the end
    of its own log, in another term."""
    # It steps down after an election timeout without the others. By then, its log must have the tail.
    cluster, filler = await filled(make_cluster, txns=20, election_ms=3000)
    leader = await cluster.leader()
    member = cluster.members[leader]
    cluster.kill(*cluster.others(leader))
    last = b"tail/%04d" % (TAIL - 1)
    async with Rpc(member.endpoint) as rpc:
        puts = [
            # Puts with ignore_lease are not batched, so each gets an entry of the log.
            rpc_pb2.PutRequest(key=b"tail/%04d" % number, value=b"tail/%04d" % number, ignore_lease=True)
            for number in range(TAIL)
        ]
        calls = [asyncio.ensure_future(rpc.put(put, timeout_s=10.0)) for put in puts]

        async def in_its_log() -> bool:
            return any(last in path.read_bytes() for path in (member.data_dir / "log").glob("*.segment"))

        await wait_until(in_its_log, "the tail is on the disk of the member that led")
        cluster.kill(leader)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(outcome, grpc.aio.AioRpcError) for outcome in outcomes), "a minority acknowledged"
    cluster.start(*cluster.others(leader))
    await cluster.wait_healthy(cluster.others(leader))
    await filler.cut_logs(cluster.others(leader))
    said = Output(member)
    cluster.start(leader)
    await said.wait(INSTALLED)
    (own_end,), (sent_end,) = (
        said.numbers(r"through index (\d+), and the state"),
        said.numbers(SENDS + r" (\d+)"),
    )
    assert own_end > sent_end, "the tail was to be longer than what took its place"
    await verify_all(cluster, filler)
    for endpoint in cluster.endpoints:
        async with Rpc(endpoint) as rpc:
            request = rpc_pb2.RangeRequest(key=b"tail/", range_end=b"tail0", serializable=True)
            assert not (await rpc.range(request)).kvs, "what was never committed is there"


async def first_answer(member: Member) -> rpc_pb2.RangeResponse:
    """Repeat a read, with or without a leader, until there is an answer. Return that answer."""
    request = rpc_pb2.RangeRequest(key=ALL, range_end=ALL, serializable=True, count_only=True)
    async with Rpc(member.endpoint) as rpc:

        async def answered() -> rpc_pb2.RangeResponse | None:
            try:
                return await rpc.range(request)
            except grpc.aio.AioRpcError:
                return None

        return await wait_until(answered, f"{member.name} answers")


async def comes_back_without_a_state(cluster: LocalCluster, filler: Filler, index: int) -> None:
    """Start a member without its state, and check that it never returns older data than it had."""
    member = cluster.members[index]
    said = Output(member)
    revision, count = filler.revision, len(filler.acknowledged)
    cluster.start(index)
    async with writing(filler, cluster.others(index)):
        answer = await first_answer(member)
        assert answer.header.revision >= revision and answer.count >= count
    text = said.text()
    assert text.index(LOST) < text.index(INSTALLED) < text.index("listens for clients")
    await verify_all(cluster, filler)


@pytest.mark.parametrize("fault", ["removed", "overwritten"])
@on_virtual_time
async def test_a_lost_state_is_asked_for(make_cluster: MakeCluster, fault: str) -> None:
    """The log is intact, but does not reach back to the first entry. The member counts and votes, but
    answers no reads."""
    cluster, filler = await filled(make_cluster)
    victim = (await cluster.leader() + 1) % 3
    assert await cluster.stop(victim) == 0
    member = cluster.members[victim]
    assert min(segments(member)) > 1, "the log was to be cut"
    if fault == "removed":
        shutil.rmtree(member.data_dir / "state")
    else:
        for path in active_slot(member).iterdir():
            path.write_bytes(b"\xa5" * path.stat().st_size)
    await comes_back_without_a_state(cluster, filler, victim)


async def test_a_restored_member_that_lost_its_state_comes_back(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Its log is complete from the first entry on, but does not contain the data of the backup."""
    old, filler = await filled(make_cluster, txns=30)
    file = tmp_path / "backup.snap"
    await snapshot("save", file, "--endpoints", old.endpoints[0])
    old.kill(0, 1, 2)
    cluster = make_cluster(token="another", extra_args=SMALL_LOG)
    for index in range(3):
        await restore(cluster, index, file, "--bump-revision=0")
    await started(cluster)
    filler.cluster = cluster
    await filler.write(3)
    victim = (await cluster.leader() + 1) % 3
    cluster.kill(victim)
    assert min(segments(cluster.members[victim])) == 1, "the log was to be whole"
    shutil.rmtree(cluster.members[victim].data_dir / "state")
    await comes_back_without_a_state(cluster, filler, victim)
