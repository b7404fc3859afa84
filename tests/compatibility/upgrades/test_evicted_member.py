"""A dead voter is removed, and returns, in the middle of a rolling upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from raft import inspect_directory, logged_members
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import wait_until
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


async def test_older_members_keep_the_record_of_an_eviction(tmp_path: Path) -> None:
    since("0.7.0")[0].unpack(tmp_path / "old")
    old = python_arguments(tmp_path / "old", "quorumlog")
    flags = ["--auto-join", "--target-voters=3", "--dead-voter-timeout=1"]
    with TwoReleases(tmp_path / "cluster", old, size=4, extra_args=flags) as cluster:

        async def has_started() -> bool:
            return all(each.incarnation for each in logged_members(inspect_directory(first)).values())

        async def is_evicted() -> bool:
            return any("the dead member" in each.log_path.read_text() for each in cluster.members)

        first = str(cluster.members[0].data_dir)
        cluster.is_new = [True, True, True, False]
        cluster.start()
        await cluster.wait_ready(0, 1, 2, 3)
        await wait_until(has_started, "the configuration has all incarnations")
        cluster.kill(3)
        await wait_until(is_evicted, "n4 is evicted")
        cluster.start(3)
        assert await cluster.wait_exit(3) == 1
        assert (cluster.members[3].data_dir / "removed.json").exists()

        cluster.kill(0, 1, 2)
        cluster.is_new = [False, False, False, True]
        cluster.start(0, 1)
        await cluster.wait_healthy([0, 1])
        cluster.start(3)
        await cluster.wait_healthy([3])
