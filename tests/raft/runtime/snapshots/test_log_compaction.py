"""How much of the log is kept, and for whom: real nodes, a real log."""

import asyncio
from pathlib import Path

import pytest

from raft.core.messages import AppendEntries, Message
from raft.runtime.snapshots.sender import Pin
from raft.transport.memory_network import DROP
from tests.support.raft.cluster import Shelf, ShelfMachine, Shelves, away, until

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


@pytest.mark.slow
async def test_the_log_is_kept_to_its_size_and_to_what_is_flushed(tmp_path: Path) -> None:
    """Also if the log fills with commands that change nothing, and give the machine no reason to flush."""
    async with Shelves(tmp_path, size=1) as cluster:
        for _ in range(20):
            await cluster.add(100)
            status = cluster.nodes[1].status()
            assert status.first_index <= status.flushed_index + 1
        await until(lambda: cluster.nodes[1].status().first_index > 1500, "the log is cut")
        await cluster.stop(1)
        sizes = [path.stat().st_size for path in (tmp_path / "n1" / "log").iterdir()]
        assert sum(sizes) < 8192 + 8 * 4096
        assert len(sizes) < 10
        await cluster.start(1)
        await cluster.add(10)
        await cluster.same_everywhere()


class CachedMachine(ShelfMachine):
    """Writes its state in each `apply`, to a shelf that stands for the page cache. Only `flush` syncs it."""

    def __init__(self, cache: Shelf, disk: Shelf) -> None:
        super().__init__(cache)
        self.disk = disk
        self.is_killed = False

    def apply(self, commands, applied_index):
        results = super().apply(commands, applied_index)
        self.shelf.state = (applied_index, dict(self.sums), self.count)
        return results

    def flush(self) -> int:
        if not self.is_killed:
            self.disk.state = self.shelf.state
        return self.disk.state[0]


@pytest.mark.slow
async def test_a_state_that_a_start_finds_may_not_survive_a_power_cut(tmp_path: Path) -> None:
    """The process is killed again and again, each time before a flush is due. Its log is still compacted."""
    cluster, cache, disk = Shelves(tmp_path, size=1, election_timeout_ticks=10), Shelf(), Shelf()
    cluster.make_machine = lambda _: CachedMachine(cache, disk)

    async def kill() -> None:
        cluster.machine(1).is_killed = True
        await cluster.stop(1)

    async with cluster:
        while cluster.nodes[1].status().first_index == 1:
            assert cluster.machine(1).count < 1000
            await cluster.add(20)
            await kill()
            await cluster.start(1)
            await cluster.leader()
        await cluster.add(5)
        await kill()
        cache.state = disk.state  # the power cut
        await cluster.start(1)
        await cluster.add(1)
        await cluster.same_everywhere()


async def test_less_of_the_log_may_be_kept_while_the_node_runs(tmp_path: Path) -> None:
    """The log is cut even if nothing more is written."""
    async with Shelves(tmp_path, size=1, log_bytes_max=1 << 30) as cluster:
        node = cluster.nodes[1]
        await cluster.add(300)
        await cluster.applied_everywhere()
        assert node.status().first_index == 1
        node.keep_log(8192)
        await until(lambda: node.status().first_index > 1, "the log is cut")
        first_index = node.status().first_index
        node.keep_log(1 << 30)
        await cluster.add(300)
        assert node.status().first_index == first_index


async def test_a_compaction_on_request_makes_an_absent_member_need_a_snapshot(tmp_path: Path) -> None:
    async with Shelves(tmp_path, log_bytes_max=1 << 30, snapshot_keep_s=600) as cluster:
        absent = await cluster.a_follower()
        for count in (1, 2):  # the first snapshot must not hold up the second compaction
            await cluster.stop(absent)
            await cluster.add(3)
            await cluster.applied_everywhere()
            for node in cluster.nodes.values():
                applied_index = node.status().applied_index
                assert await node.compact_log(timeout_s=60) == node.status().first_index - 1 >= applied_index
            returned = await cluster.start(absent)
            await cluster.same_everywhere()
            assert returned.status().snapshot_index >= applied_index
            await until(
                lambda count=count: (
                    sum(node.stats.snapshots_sent for node in cluster.nodes.values()) >= count
                ),
                "the transfer has ended at its sender",
            )


@pytest.mark.slow
async def test_compactions_on_request_among_writes_lose_nothing(tmp_path: Path) -> None:
    async with Shelves(tmp_path, size=1, log_bytes_max=1 << 30) as cluster:
        for _ in range(3):
            await asyncio.gather(cluster.add(20), cluster.nodes[1].compact_log(timeout_s=60))
        await cluster.stop(1)
        assert (await cluster.start(1)).status().first_index > 40
        await cluster.add(1)
        await cluster.same_everywhere()


@pytest.mark.slow
async def test_the_log_behind_a_state_stays_until_its_receiver_can_have_read_it(tmp_path: Path) -> None:
    """While a state is on its way the log may grow to twice its size. If it were cut on arrival, the member
    would miss what it needs next, and be sent another state, and so on, for as long as the load lasts."""
    async with Shelves(tmp_path) as cluster:
        network = cluster.network
        assert network is not None
        leader, follower = await away(cluster)
        node = cluster.nodes[leader]

        # It is installed, and then hears nothing for a while: a slow network, many entries.
        def late(message: Message) -> float:
            return DROP if isinstance(message, AppendEntries) and message.to == follower else 0.0

        network.heal()
        await until(lambda: cluster.machine(leader).sources, "it is being sent")
        network.fault = late
        index = cluster.machine(leader).sources[0].index
        log = node._parts.log
        assert log is not None
        while sum(span.bytes for span in log.segments() if span.last_index > index) < 9000:
            await cluster.add(10, node)
        await until(lambda: node.stats.snapshots_sent, "it is there")
        flushes = node.stats.flushes
        cluster.machine(leader).wants_flush = True
        await cluster.add(1, node)
        await until(lambda: node.stats.flushes > flushes, "a flush, after which the log is cut")
        await cluster.add(1, node)
        network.fault = None
        await cluster.same_everywhere()
        assert len(cluster.machine(leader).sources) == 1


@pytest.mark.slow
async def test_the_log_is_not_cut_behind_a_state_marked_as_lost(tmp_path: Path) -> None:
    """Its index used to pass for flushed, so the start cut the log while its entries still had to be applied.
    The state that is to come may need them."""
    async with Shelves(tmp_path, log_bytes_max=1 << 20) as cluster:
        await cluster.add(300)
        await cluster.applied_everywhere()
        victim = await cluster.a_follower()
        await cluster.stop(victim)
        assert cluster.shelves[victim].state[0] > 200
        cluster.settings["log_bytes_max"] = 8192
        cluster.make_machine = cluster.lost_machine
        assert cluster.network is not None
        cluster.network.pipe_fault = lambda _, to, __: to == victim
        node = await cluster.start(victim)
        turns = node.stats.turns
        await until(lambda: node.stats.turns > turns + 50, "some turns")
        assert node.status().first_index == 1
        cluster.network.pipe_fault = None
        await cluster.same_everywhere()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_short_of_space", [False, True])
async def test_the_log_after_a_snapshot_may_grow_by_the_size_of_the_snapshot(
    tmp_path: Path, is_short_of_space: bool
) -> None:
    async with Shelves(tmp_path, size=1) as cluster:
        node = cluster.nodes[1]
        node._driver.snapshots.sender._keep_log(2, Pin(after_index=0, sent_bytes=1 << 20), 0)
        if is_short_of_space:
            node.keep_log(8191)
        for _ in range(12):
            await cluster.add(100)
        flushes = node.stats.flushes
        cluster.machine(1).wants_flush = True
        await cluster.add(1)
        await until(lambda: node.stats.flushes > flushes, "a flush, after which the log is cut")
        await cluster.add(1)
        assert (node.status().first_index > 1) == is_short_of_space


@pytest.mark.slow
@pytest.mark.parametrize("who", ["nobody", "an absent member", "a slow member", "a sole voter"])
async def test_more_than_the_minimum_is_kept_only_if_somebody_needs_it(tmp_path: Path, who: str) -> None:
    size = 1 if who == "a sole voter" else 3
    async with Shelves(tmp_path, size, log_bytes_min=4096, log_bytes_max=64 * 1024) as cluster:
        await cluster.add(1)
        await cluster.applied_everywhere()
        needed_index = cluster.nodes[1].status().last_index + 1
        if who == "an absent member":
            await cluster.stop(3)
        elif who == "a slow member":
            cluster.network.fault = lambda each: DROP if each.to == 3 and getattr(each, "entries", ()) else 0
        keepers = {"nobody": [], "an absent member": [1, 2]}.get(who, [1])

        async def grow() -> None:
            """Add about 4 KB to the log, and flush."""
            for machine in cluster.machines.values():
                machine.wants_flush = True
            await cluster.add(100)

        for _ in range(6):
            await grow()
        assert all(cluster.nodes[each].status().first_index <= needed_index for each in keepers)
        if not keepers:
            nodes = cluster.nodes.values()
            await until(lambda: all(each.status().first_index > 100 for each in nodes), "all logs are short")
        for _ in range(30):
            await grow()
        await until(lambda: cluster.nodes[1].status().first_index > 100, "the maximum holds")


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_log_shrinks_after_a_member_has_returned_although_nobody_writes(
    tmp_path: Path, restarts: bool
) -> None:
    async with Shelves(tmp_path, log_bytes_min=4096, log_bytes_max=1 << 20) as cluster:
        await cluster.stop(3)
        for _ in range(6):
            await cluster.add(100)
        for machine in cluster.machines.values():
            machine.wants_flush = True
        await cluster.add(1)
        await until(lambda: all(cluster.nodes[each].stats.flushes for each in (1, 2)), "the last flushes")
        if restarts:
            await cluster.stop(2)
            await cluster.start(2)
        await cluster.start(3)
        await until(
            lambda: all(cluster.nodes[each].status().first_index > 100 for each in (1, 2)), "short logs"
        )


async def test_a_limit_that_is_raised_at_run_time_holds_although_no_member_needs_the_log(
    tmp_path: Path,
) -> None:
    async with Shelves(tmp_path) as cluster:
        node = cluster.nodes[1]
        node.keep_log(1 << 20)
        for count in range(8):
            cluster.machine(1).wants_flush = True
            await cluster.add(100)
            await until(lambda count=count: node.stats.flushes > count, "a flush, which may cut the log")
        assert node.status().first_index == 1
