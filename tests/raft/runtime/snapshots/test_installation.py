"""A received state replaces the present one, whatever happens meanwhile: real nodes.

(tests/raft/testing has the crashes between any two steps, tests/process real ones.)
"""

from collections.abc import Generator, Sequence
from pathlib import Path

import pytest

from raft import (
    Command,
    LogIndex,
    OutcomeUnknown,
    StateMachineError,
)
from raft.core.messages import AppendEntries, Message
from raft.transport.memory_network import DROP
from tests.raft.runtime.workers import start_held
from tests.support.raft.cluster import Shelves, away, steady, until
from tests.support.raft.machines import ShelfMachine, ShelfSink, ShelfSource

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


async def test_a_proposal_that_a_snapshot_may_contain_is_unknown_and_applied_once(tmp_path: Path) -> None:
    """A follower's proposal is committed. The follower is cut off before it learns of that, and comes back by
    a snapshot in a later term. To propose the command again would apply it twice (known bug 46)."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader = await cluster.leader()
        follower = await cluster.a_follower()
        await cluster.add(50)
        await cluster.applied_everywhere()

        def deaf(message: Message) -> float:
            return DROP if isinstance(message, AppendEntries) and message.to == follower else 0.0

        cluster.network.fault = deaf
        future = cluster.nodes[follower].propose_nowait(b"add late 1", timeout_s=60)
        await until(lambda: cluster.machine(leader).sums.get("late") == 1, "the leader has applied it")
        cluster.network.isolate(follower, [i for i in cluster.members if i != follower])
        cluster.added["late"] = 1
        await cluster.cut(leader, cluster.nodes[follower].status().last_index + 1)
        cluster.network.fault = None
        cluster.network.heal()
        with pytest.raises(OutcomeUnknown, match="snapshot"):
            await future
        await cluster.add(10)
        await cluster.same_everywhere()


class Holding(ShelfMachine):
    """Pauses in the middle of a command while `hold` is set."""

    hold = False

    def apply_sliced(
        self, commands: Sequence[Command], applied_index: LogIndex
    ) -> Generator[None, None, Sequence[object]]:
        while self.hold:
            yield
        return self.apply(commands, applied_index)


@pytest.mark.slow
async def test_submitted_entries_are_applied_before_the_state_is_replaced(
    tmp_path: Path,
) -> None:
    """The machine may be in the middle of a command, which would otherwise be written into the new state."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        cluster.make_machine = lambda node_id: Holding(cluster.shelves[node_id])
        victim = await cluster.a_follower()
        await cluster.stop(victim)
        node = await cluster.start(victim)
        machine = cluster.machine(victim)
        assert isinstance(machine, Holding)
        machine.hold = True
        # By another node, for this one may be elected, and would never answer.
        other = next(i for i in cluster.nodes if i != victim)
        await cluster.add(5, cluster.nodes[other])
        await until(lambda: node.status().commit_index > machine.applied_index, "a command is under way")
        cluster.network.isolate(victim, [i for i in cluster.members if i != victim])
        await cluster.cut(other, node.status().last_index)
        cluster.network.heal()
        await until(lambda: node.stats.snapshots_received, "it came in whole")
        turns = node.stats.turns
        await until(lambda: node.stats.turns > turns + 50, "many turns")
        assert cluster.shelves[victim].commits == 0 and not machine.restores
        machine.hold = False
        await cluster.same_everywhere()
        assert machine.restores


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("step", ["before the switch", "after the switch"])
async def test_a_crash_around_the_switch_leaves_the_one_state_or_the_other(tmp_path: Path, step: str) -> None:
    """A snapshot replaces two things one after the other, the state and the log (known bug 20)."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        _, follower = await away(cluster)
        machine, shelf = cluster.machine(follower), cluster.shelves[follower]
        before = machine.applied_index

        def crash(*_: object) -> None:
            raise SystemError("power cut")

        if step == "before the switch":
            machine.at_commit = crash
        else:
            machine.restore = crash  # type: ignore[method-assign]
        cluster.network.heal()
        node = cluster.nodes.pop(follower)
        with pytest.raises(StateMachineError):
            await node.wait_stopped()
        await node.stop()
        assert (tmp_path / f"n{follower}" / "installing.json").exists()
        assert (shelf.state[0] > before) == (step == "after the switch")
        node = await cluster.start(follower)
        assert not (tmp_path / f"n{follower}" / "installing.json").exists()
        if step == "after the switch":
            assert node.status().first_index == shelf.state[0] + 1
        await cluster.add(20)
        await cluster.same_everywhere()


@pytest.mark.slow
async def test_a_snapshot_sent_during_an_installation_has_the_right_term(
    tmp_path: Path,
) -> None:
    """The state is already that of the snapshot, while the old log on disk has an entry at that index that
    was never committed. If another member got the term of that entry, no leader's entry would ever fit after
    its log."""
    async with Shelves(tmp_path, size=5) as cluster:
        network = cluster.network
        assert network is not None
        await cluster.add(20)
        await cluster.applied_everywhere()
        network.isolate(1, [2, 3, 4, 5])
        tail = [cluster.nodes[1].propose_nowait(b"add nowhere 1", timeout_s=60) for _ in range(400)]
        length = cluster.nodes[1].status().last_index + 400
        await until(lambda: cluster.nodes[1].status().last_index == length, "entries that nobody else has")
        log = cluster.nodes[1]._parts.log
        assert log is not None
        await until(lambda: log.last_index == length, "on its disk")
        await cluster.stop(1)
        assert all(future.exception() for future in tail)
        leader = await cluster.leader()
        # The log loses what node 1 needs, and stays shorter than that of node 1.
        await cluster.add(20, cluster.nodes[leader])
        await cluster.nodes[leader].compact_log(timeout_s=60)
        assert cluster.nodes[leader].status().last_index < length
        network.pipe_fault = lambda _, to, __: to == 1
        node, worker = await start_held(cluster, 1)
        steady(node)
        network.heal()
        await until(lambda: cluster.nodes[leader].stats.snapshots_failed, "it is to be sent a state")
        worker.held = True
        network.pipe_fault = None
        await until(lambda: cluster.machine(1).restores, "the state is there, the log is not")
        assert node.status().applied_index < cluster.machine(1).applied_index <= length
        assert node._driver.snapshots is not None
        held = node._driver.snapshots.sender._hold(leader, 1)
        worker.held = False
        assert held is None or held.meta.term == cluster.nodes[leader].status().term
        await cluster.same_everywhere()


class KnowingSink(ShelfSink):
    """Knows the index of the state that it received."""

    @property
    def index(self) -> LogIndex:
        return next(int(item.rpartition(" ")[2]) for item in self.items if item.startswith("#index "))


async def test_a_state_with_another_index_than_announced_is_refused(tmp_path: Path) -> None:
    """The sender has a bug, or a bit of its first frame flipped. Once in use, such a state is ahead of the
    log, and the member can never start again."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        sender, receiver = cluster.machine(leader), cluster.machine(follower)
        receiver.begin_restore = lambda: KnowingSink(receiver)  # type: ignore[method-assign]
        stats = cluster.nodes[leader].stats
        open_snapshot = sender.open_snapshot

        def lying() -> ShelfSource:
            source = open_snapshot()
            source.index -= 1
            return source

        sender.open_snapshot = lying  # type: ignore[method-assign]
        cluster.network.heal()
        await until(lambda: stats.snapshots_failed, "it is refused")
        assert cluster.shelves[follower].commits == 0
        sender.open_snapshot = open_snapshot  # type: ignore[method-assign]
        await cluster.same_everywhere()
