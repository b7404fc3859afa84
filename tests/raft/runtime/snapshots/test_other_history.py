"""A majority gets older disks while the member with newer entries is away, and cuts its log: real nodes."""

import copy
import shutil
from pathlib import Path

import pytest

from raft.core.errors import LogsDiverged
from tests.support.raft.cluster import Shelves, away, until


@pytest.mark.slow
async def test_a_member_with_forgotten_writes_refuses_the_majoritys_snapshot(tmp_path: Path) -> None:
    """The state machine cannot notice: it keeps sums, and no history."""
    async with Shelves(tmp_path, election_timeout_ticks=20) as cluster:

        async def stop_majority() -> None:
            for node_id in (1, 2):
                await cluster.stop(node_id)

        async def start_majority() -> None:
            for node_id in (1, 2):
                await cluster.start(node_id)
            await cluster.leader()

        await cluster.add(50)
        await cluster.applied_everywhere()
        await stop_majority()
        for node_id in (1, 2):
            shutil.copytree(tmp_path / f"n{node_id}", tmp_path / f"copy{node_id}")
        shelves = copy.deepcopy(cluster.shelves)
        await start_majority()
        await cluster.add(50)
        await cluster.applied_everywhere()
        last_index, term = cluster.nodes[3].status().last_index, cluster.nodes[3].status().term
        await cluster.stop(3)
        await stop_majority()
        for node_id in (1, 2):
            shutil.rmtree(tmp_path / f"n{node_id}")
            (tmp_path / f"copy{node_id}").rename(tmp_path / f"n{node_id}")
            cluster.shelves[node_id] = shelves[node_id]
        await start_majority()
        while max(cluster.nodes[node_id].status().term for node_id in (1, 2)) <= term:
            await stop_majority()  # or the third might lead, and the others be told
            await start_majority()
        for node_id in (1, 2):  # whoever leads when the third comes
            await cluster.cut(node_id, last_index)
        kept = cluster.shelves[3].state
        node, machine = await cluster.start(3), cluster.machine(3)
        await until(lambda: machine.restores or machine.closed, "it takes the snapshot, or ends")
        assert not machine.restores
        with pytest.raises(LogsDiverged, match="of this member, 3, differs from that of"):
            await node.wait_stopped()
        assert cluster.shelves[3].state == kept


async def test_a_snapshot_brings_the_terms_before_it(tmp_path: Path) -> None:
    """Without them, the next member that it sends a state could not compare histories."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        _, follower = await away(cluster)
        cluster.network.heal()
        await cluster.same_everywhere()
        assert cluster.machine(follower).restores
        await cluster.stop(follower)
        node = await cluster.start(follower)
        assert node._parts.directory.terms.persisted.starts[0].index == 1
