"""The test helpers themselves: they leave nothing behind, and their checks accept a correct store."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.cluster.judge import verify
from tests.support.cluster.workload import Workload

STARTER = """
import sys, time
from pathlib import Path
from tests.support.cluster.cluster import LocalCluster
cluster = LocalCluster(Path(sys.argv[1]), kind="etcd", size=2)
cluster.start()
cluster.pause(1)
print(*(member.pid for member in cluster.members), flush=True)
time.sleep(600)
"""


@pytest.mark.slow
async def test_members_die_with_a_test_that_is_killed(tmp_path: Path) -> None:
    starter = subprocess.Popen(  # noqa: ASYNC220 (it is killed, not awaited)
        [sys.executable, "-c", STARTER, str(tmp_path)],
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
    )
    assert starter.stdout is not None
    with starter:
        pids = [int(word) for word in starter.stdout.readline().split()]
        assert len(pids) == 2
        starter.send_signal(signal.SIGKILL)

    async def gone() -> bool:
        return not any(_is_alive(pid) for pid in pids)

    await wait_until(gone, "the members are gone")


def _is_alive(pid: int) -> bool:
    """Return whether the process runs. A zombie counts as dead, because it only waits for its parent."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state not in "ZX"


@pytest.mark.slow
async def test_the_oracle_accepts_etcd(make_cluster: MakeCluster) -> None:
    cluster = await started(make_cluster(kind="etcd"))
    async with Workload(cluster, seed=7) as load:
        await load.wait_acknowledged(50)
        leader = await cluster.leader()
        cluster.kill(leader)
        await load.wait_acknowledged(50)
        cluster.start(leader)
        await cluster.wait_healthy([leader])
    await verify(cluster, load.history)


async def test_the_oracle_sees_one_write_too_many(make_cluster: MakeCluster) -> None:
    """A write that the history does not contain is always an error, whoever made it."""
    cluster: LocalCluster = await started(make_cluster(size=1))
    async with Workload(cluster, seed=8, clients=2) as load:
        await load.wait_acknowledged(10)
    other = Workload(cluster, seed=9, clients=1)
    async with other:
        await other.wait_acknowledged(1)
    try:
        await verify(cluster, load.history)
    except AssertionError as error:
        assert "gap" in str(error)
    else:
        raise AssertionError("the oracle saw nothing")
    assert os.path.getsize(cluster.directory / "history.jsonl") > 0
