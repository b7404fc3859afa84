"""Real members whose disks lose synced data. They return without a vote until they have received
everything again."""

from pathlib import Path

import grpc.aio
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from raft.storage.directory import DataDirectory
from raft.storage.disk import OsDisk
from raft.storage.high_water import HighWater
from raft.storage.recovery import LogScan, close_files, scan_log
from raft.storage.segment import segment_path
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, Member, put, started
from tests.support.cluster.judge import verify, verify_equal_members
from tests.support.cluster.lagging_member import INSTALLED, Output
from tests.support.cluster.workload import Workload

pytestmark = pytest.mark.ours

LOAD = 60
"""The number of acknowledged writes before and after each fault."""
LOST = "has lost durable data"
WELL = "has its vote back"
ASKS = "this member is pre_candidate"
LEADS = "this member is leader"
NOBODY_LEADS_S = 2.0
"""The time of about five elections."""


class LogEnd:
    """Damages the end of the log of a stopped member."""

    def __init__(self, member: Member) -> None:
        self._disk = OsDisk()
        directory = DataDirectory.open(str(member.data_dir), disk=self._disk)
        self._identity, self._path = directory.identity, directory.log_path
        water = HighWater.open(self._disk, self._path)
        self.noted_batch = water.mark.batch
        water.close()

    def _scan(self) -> LogScan:
        scan = scan_log(self._disk, self._path, self._identity)
        close_files(scan)
        return scan

    def lose_batches(self, count: int) -> None:
        """Overwrite the last batches with zeros until `count` recorded batches are gone."""
        while (scan := self._scan()).batch > self.noted_batch - count:
            self._write(scan, scan.batch_start, bytes(scan.end_offset - scan.batch_start))

    def flip(self) -> None:
        """Flip a bit in the last recorded batch."""
        self.lose_batches(0)
        scan = self._scan()
        path = Path(segment_path(self._path, scan.end_generation))
        with path.open("rb") as file:
            file.seek(scan.end_offset - 1)
            (byte,) = file.read(1)
        self._write(scan, scan.end_offset - 1, bytes([byte ^ 0x08]))

    def _write(self, scan: LogScan, offset: int, data: bytes) -> None:
        with Path(segment_path(self._path, scan.end_generation)).open("r+b") as file:
            file.seek(offset)
            file.write(data)


@pytest.mark.slow
async def test_a_follower_that_lost_its_end_serves_again(make_cluster: MakeCluster) -> None:
    """First a flipped bit after a clean stop: the state is then ahead of the log. Then zeros after a
    SIGKILL."""
    cluster = await started(make_cluster(heartbeat_ms=50, election_ms=500))
    async with Workload(cluster) as load:
        for is_stopped in (True, False):
            await load.wait_acknowledged(LOAD)
            victim = (await cluster.leader() + 1) % 3
            said = Output(cluster.members[victim])
            if is_stopped:
                assert await cluster.stop(victim) == 0
                LogEnd(cluster.members[victim]).flip()
            else:
                cluster.kill(victim)
                LogEnd(cluster.members[victim]).lose_batches(5)
            await load.wait_acknowledged(LOAD)
            cluster.start(victim)
            await said.wait(LOST)
            await said.wait(WELL)
            await cluster.wait_healthy([victim])
            # The next start finds no problem.
            cluster.kill(victim)
            cluster.start(victim)
            await cluster.wait_healthy([victim])
            assert said.count(LOST) == said.count(WELL) == 1
    await verify(cluster, load.history)


async def check_nobody_leads(cluster: LocalCluster, third: int, victim: int, said: list[Output]) -> None:
    """Check that nobody can write while `third` asks the victim for its vote again and again."""
    victims = cluster.members[victim]
    await said[third].wait(f"stream to {victims.name} ")
    await said[victim].wait(f"stream to {cluster.members[third].name} ")
    await said[third].wait(ASKS)
    async with Rpc(cluster.members[third].endpoint) as rpc:
        with pytest.raises(grpc.aio.AioRpcError):
            await rpc.put(rpc_pb2.PutRequest(key=b"nobody", value=b"x"), timeout_s=NOBODY_LEADS_S)
    assert not any(said[index].count(LEADS) for index in (third, victim))
    assert not said[victim].count(ASKS) and not said[victim].count(WELL)
    # Its state is ahead of its log, and newer than the log of the third member.
    assert not said[victim].count(INSTALLED)


@pytest.mark.slow
async def test_with_one_more_member_down_it_elects_nobody(make_cluster: MakeCluster) -> None:
    """Only the leader and the victim acknowledged the last writes. The victim loses them, and the leader
    is killed. The third member never received them, and with the vote of the victim it would become
    leader without them."""
    cluster = await started(make_cluster(heartbeat_ms=50, election_ms=300))
    leader = await cluster.leader()
    victim, third = (leader + 1) % 3, (leader + 2) % 3
    await put(cluster.members[leader], *(f"all-{i}" for i in range(20)))
    cluster.kill(third)  # not paused: new messages would wait in its socket
    revision = await put(cluster.members[leader], *(f"two-{i}" for i in range(20)))
    assert await cluster.stop(victim) == 0
    cluster.kill(leader)
    # It loses more than the third member lacks, so that member would win the vote.
    LogEnd(cluster.members[victim]).lose_batches(26)
    said = [Output(member) for member in cluster.members]
    cluster.start(victim)
    cluster.start(third)
    await check_nobody_leads(cluster, third, victim, said)
    # If it is killed while it recovers, it continues to recover.
    cluster.kill(victim)
    said[victim] = Output(cluster.members[victim])
    cluster.start(victim)
    await said[victim].wait(LOST)
    await check_nobody_leads(cluster, third, victim, said)
    cluster.start(leader)
    await said[victim].wait(WELL)
    await cluster.wait_healthy()
    async with Rpc(cluster.members[victim].endpoint) as rpc:
        kept = await rpc.range(rpc_pb2.RangeRequest(key=b"two-", range_end=b"two."))
    assert len(kept.kvs) == 20
    await verify_equal_members(cluster, revision)


@pytest.mark.slow
async def test_a_cluster_of_one_says_what_to_do(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster(size=1))
    await put(cluster.members[0], "a", "b", "c")
    assert await cluster.stop(0) == 0
    LogEnd(cluster.members[0]).flip()
    for _ in range(2):
        said = Output(cluster.members[0])
        cluster.start(0)
        assert await cluster.wait_exit(0) != 0
        assert said.count(LOST) and said.count("restore the cluster from a backup")
        assert not said.count("Traceback")
