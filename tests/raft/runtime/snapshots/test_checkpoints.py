"""A machine's checkpoints are tried before its snapshots, and take the place of a long log."""

import pytest

from raft.runtime.snapshots import compaction
from tests.support.raft.cluster import GrowingCluster, Shelves, away, until, url
from tests.support.raft.machines import Shelf, ShelfMachine, ShelfSource

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


class CheckpointMachine(ShelfMachine):
    fault = ""

    def __init__(self, shelf):
        super().__init__(shelf)
        self.opened = []

    def open_snapshot(self) -> ShelfSource:
        self.opened.append("snapshot")
        if self.fault == "both are unreadable":
            raise OSError
        return super().open_snapshot()

    def open_checkpoint(self) -> ShelfSource:
        self.opened.append("checkpoint")
        if self.fault.endswith("unreadable"):
            raise OSError
        source = super().open_snapshot()
        if self.fault == "refused":
            chunks = source.chunks
            source.chunks = lambda after: (
                each._replace(data=each.data and b"\xff") for each in chunks(after)
            )
        return source


class CheckpointCluster(Shelves, GrowingCluster):
    def __init__(self, directory, **settings):
        super().__init__(directory, **settings)
        self.make_machine = lambda node_id: CheckpointMachine(self.shelves[node_id])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "refused", "unreadable"])
async def test_a_snapshot_follows_a_failed_checkpoint_without_a_backoff(tmp_path, fault):
    async with CheckpointCluster(tmp_path) as cluster:
        for sent in 1, 2:  # the next transfer begins with a checkpoint again
            leader, _ = await away(cluster)
            machine, stats = cluster.machine(leader), cluster.nodes[leader].stats
            machine.fault, machine.opened = fault, []
            cluster.network.heal()
            await cluster.same_everywhere()
            await until(lambda: stats.snapshots_sent == sent, "the sender has its result")  # noqa: B023
            assert machine.opened == (["checkpoint", "snapshot"] if fault else ["checkpoint"])
            await until(lambda: all(each.closed for each in machine.sources), "all are closed")  # noqa: B023


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("replay_bytes_max", "fault", "opened"),
    [
        (1 << 20, "", []),
        (1000, "", ["checkpoint"]),
        (1000, "both are unreadable", ["checkpoint", "snapshot"]),
    ],
)
async def test_an_empty_member_gets_a_long_log_only_as_a_last_resort(
    tmp_path, monkeypatch, replay_bytes_max, fault, opened
):
    monkeypatch.setattr(compaction, "REPLAY_BYTES_MAX", replay_bytes_max)
    async with CheckpointCluster(tmp_path, log_bytes_max=1 << 20) as cluster:
        machine = cluster.machine(1)
        machine.fault = fault
        await cluster.add(100)
        log = cluster.nodes[1]._components.parts.core.view.log
        await until(lambda: log.is_long or not opened, "the length is noticed, although nothing is flushed")
        await cluster.nodes[1].add_member(4, [url(4)], is_learner=True)
        cluster.shelves[4] = Shelf()
        await cluster.join(4)
        await cluster.same_everywhere()
        assert machine.opened == opened and cluster.nodes[1].status().first_index == 1
        assert bool(cluster.machine(4).restores) == (opened == ["checkpoint"])
