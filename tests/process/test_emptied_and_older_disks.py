"""Real members with an emptied disk or an older copy of it. The cluster always notices."""

import shutil
from pathlib import Path

import grpc.aio
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from tests.cluster_simulator.scripted import on_virtual_time
from tests.process.conftest import MakeCluster
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cluster import LocalCluster, Member, put, started
from tests.support.cluster.judge import verify_equal_members
from tests.support.cluster.lagging_member import Output

pytestmark = pytest.mark.ours

SET_BACK = "is an older copy"
WELL = "has its vote back"
REFUSED = "refuses this member"
ALLOW_MISSING = "--initial-cluster-allow-missing"
FAST = {"heartbeat_ms": 50, "election_ms": 300}


async def is_written(member: Member, timeout_s: float) -> bool:
    async with Rpc(member.endpoint) as rpc:
        try:
            await rpc.put(rpc_pb2.PutRequest(key=b"alone", value=b"x"), timeout_s=timeout_s)
        except grpc.aio.AioRpcError:
            return False
    return True


def copy_of(member: Member) -> Path:
    """Copy the data directory of a stopped member."""
    return Path(shutil.copytree(member.data_dir, member.data_dir.with_suffix(".copy")))


def restore(member: Member, copy: Path) -> None:
    shutil.rmtree(member.data_dir)
    copy.rename(member.data_dir)


@pytest.fixture
def grown(tmp_path: Path):
    """A cluster that starts with one member and grows."""
    with ChangingCluster(tmp_path / "grown", size=1, **FAST) as cluster:
        yield cluster
    cluster.remove_data()


async def grow(cluster: ChangingCluster) -> None:
    await cluster.learn_ids()
    for _ in range(2):
        index = await cluster.add(is_learner=True)
        cluster.start(index)
        await cluster.promote(index)
        await cluster.wait_healthy([index])


@pytest.mark.slow
@on_virtual_time
async def test_a_member_with_an_older_disk_does_not_vote_until_it_has_caught_up(
    make_cluster: MakeCluster,
) -> None:
    """Members 1 and 3 acknowledge writes that member 2 never received. Then 3 gets an older copy of its
    disk, and 1 is down. With the vote of 3, 2 would become leader without these writes."""
    cluster: LocalCluster = make_cluster(**FAST)
    first, second, third = cluster.members
    await started(cluster)
    assert await cluster.stop(2) == 0
    copy = copy_of(third)
    met = Output(second)
    cluster.start(2)
    await cluster.wait_healthy()
    await met.wait(") is up")  # its stream to the third, so it knows of this start
    cluster.kill(1)
    await put(first, "a", "b", "c")
    cluster.kill(0, 2)
    restore(third, copy)
    said = Output(third)
    cluster.start(1, 2)
    await said.wait(SET_BACK)
    assert not await is_written(second, 2.0)
    # A restart changes nothing.
    cluster.kill(2)
    cluster.start(2)
    assert not await is_written(third, 2.0)
    cluster.start(0)
    await said.wait(WELL)
    await cluster.wait_healthy()
    await verify_equal_members(cluster, await put(third, "d"))
    async with Rpc(second.endpoint) as rpc:
        kept = await rpc.range(rpc_pb2.RangeRequest(key=b"a", range_end=b"e"))
    assert [one.key for one in kept.kvs] == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
async def test_the_first_member_of_a_grown_cluster_ends_with_an_empty_disk(
    grown: ChangingCluster,
) -> None:
    """Its old command would create the same cluster again."""
    await started(grown)
    await grow(grown)
    grown.kill(0)
    await grown.wait_healthy([1, 2])
    grown.wipe(0)
    said = Output(grown.members[0])
    grown.start(0)
    assert await grown.wait_exit(0) != 0
    assert said.count(REFUSED)


@pytest.mark.slow
async def test_an_old_copy_from_a_cluster_of_one_does_not_serve_alone(
    grown: ChangingCluster,
) -> None:
    await started(grown)
    assert await grown.stop(0) == 0
    copy = copy_of(grown.members[0])
    await started(grown)
    await grow(grown)
    grown.kill(0)
    await grown.wait_healthy([1, 2])
    restore(grown.members[0], copy)
    said = Output(grown.members[0])
    for index in (1, 2):
        grown.pause(index)
    grown.start(0)
    await said.wait("was copied since the last start")
    assert not await is_written(grown.members[0], 3.0)
    for index in (1, 2):
        grown.resume(index)
    await said.wait(SET_BACK)
    await said.wait(WELL)
    await grown.wait_healthy()
    await verify_equal_members(grown, await put(grown.members[0], "b"))


@pytest.mark.slow
@on_virtual_time
async def test_an_emptied_member_and_a_late_one_found_no_cluster(make_cluster: MakeCluster) -> None:
    """Member 2 returns with an empty disk while member 3 starts for the first time. Member 1, which has
    the writes, is down."""
    cluster: LocalCluster = make_cluster(**FAST, extra_args=[ALLOW_MISSING])
    cluster.start(0, 1)
    await cluster.wait_healthy([0, 1])
    await put(cluster.members[0], "a")
    cluster.kill(0, 1)
    cluster.wipe(1)
    cluster._args.remove(ALLOW_MISSING)
    said = Output(cluster.members[1])
    cluster.start(1, 2)
    await said.wait("not met yet: n1\n")
    assert not await is_written(cluster.members[2], 2.0)
    cluster.start(0)
    assert await cluster.wait_exit(1) != 0
    assert said.count(REFUSED)
    await cluster.wait_healthy([0, 2])


@pytest.mark.slow
@on_virtual_time
async def test_the_leader_recognizes_a_disk_copied_from_a_running_member(
    make_cluster: MakeCluster,
) -> None:
    """Snapshots of virtual machines are such copies. The other members remember a later start of this
    member."""
    cluster: LocalCluster = make_cluster()  # not FAST: only this leader knows what was acknowledged
    await started(cluster)
    leader = await cluster.leader()
    victim = (leader + 1) % 3
    member = cluster.members[victim]
    cluster.pause(victim)
    copy = copy_of(member)
    cluster.resume(victim)
    await verify_equal_members(cluster, await put(cluster.members[leader], *"abcde"))
    cluster.kill(victim)
    restore(member, copy)
    said = Output(member)
    cluster.start(victim)
    await said.wait("lacks entries that this member acknowledged")
    await said.wait(WELL)
    await verify_equal_members(cluster, await put(member, "f"))
