"""A member that the log no longer reaches gets the state: real nodes, a network that breaks on demand."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raft import (
    NodeId,
    SnapshotChunk,
)
from raft.core.messages import AppendEntriesReply, Message
from raft.runtime.snapshots.receiver import SnapshotReceiver
from raft.transport.interface import PipeBroken
from raft.transport.memory_network import DROP
from tests.support.coordinator.world import virtually
from tests.support.raft.cluster import Shelves, away, until
from tests.support.raft.machines import ShelfMachine, ShelfSink, ShelfSource

pytestmark = pytest.mark.usefixtures("nothing_left_behind")


@pytest.mark.slow
async def test_a_member_that_was_away_for_too_long_comes_back_while_writes_go_on(tmp_path: Path) -> None:
    """Over gRPC. The network of the other tests is in memory."""
    async with Shelves(tmp_path, memory=False) as cluster:
        leader, follower = await cluster.leader(), await cluster.a_follower()
        await cluster.add(50)
        await cluster.applied_everywhere()
        last_index = cluster.nodes[follower].status().last_index
        await cluster.stop(follower)
        await cluster.cut(leader, last_index)
        await cluster.start(follower)
        await cluster.add(300)
        await cluster.same_everywhere()
        assert cluster.machine(follower).restores
        assert cluster.nodes[follower].stats.snapshots_installed >= 1
        sources = cluster.machine(leader).sources
        await until(lambda: sources and all(source.closed for source in sources), "all is let go")
        assert cluster.nodes[leader].stats.snapshots_sent >= 1
        assert cluster.shelves[follower].built == 0
        note = tmp_path / f"n{follower}" / "installing.json"
        await until(lambda: not note.exists(), "the note of the snapshot is removed")
        # It is an ordinary follower again, and its log is not empty.
        before = cluster.nodes[leader].stats.snapshots_sent
        await cluster.add(50)
        await cluster.same_everywhere()
        assert cluster.nodes[leader].stats.snapshots_sent == before
        await cluster.stop(follower)
        await cluster.start(follower)
        await cluster.same_everywhere()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("share", [0.01, 0.5, 0.99])
async def test_a_broken_transfer_resumes_where_it_stopped(tmp_path: Path, share: float) -> None:
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        pieces = 42  # forty names, a count and an index
        passed = 0

        def fault(sender: NodeId, to: NodeId, frame: bytes) -> bool:
            nonlocal passed
            if to == follower:
                passed += 1
            return passed == 2 + int(pieces * share) and to == follower

        cluster.network.pipe_fault = fault
        cluster.network.heal()
        await cluster.same_everywhere()
        stats = cluster.nodes[leader].stats
        await until(lambda: stats.snapshots_sent == 1, "the sender has its result")
        assert stats.snapshots_failed == 1
        assert stats.snapshots_resumed == (1 if share > 0.01 else stats.snapshots_resumed)
        assert cluster.shelves[follower].commits == 1 and cluster.shelves[follower].built == 0
        assert len(cluster.machine(leader).sources) == 1, "the same state, not another one"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("fault", ["spoils_at", "full_at"])
async def test_after_a_failed_sink_the_transfer_begins_again(tmp_path: Path, fault: str) -> None:
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        setattr(cluster.machine(follower), fault, 7)
        cluster.network.heal()
        await until(lambda: cluster.nodes[leader].stats.snapshots_failed >= 2, "two attempts that fail")
        assert cluster.shelves[follower].commits == 0
        setattr(cluster.machine(follower), fault, -1)
        await cluster.same_everywhere()
        assert cluster.shelves[follower].built == 0


async def test_a_pipe_that_begins_with_nonsense_is_refused_with_the_reason(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Shelves(tmp_path) as cluster:
        transport = cluster.nodes[1]._parts.transport
        assert transport is not None
        for frame, text in ((b"\xff\xff", "not a frame of a snapshot"), (b"\x22\x00", "does not begin with")):
            with pytest.raises(PipeBroken, match=text):
                async with transport.open_pipe(2) as pipe:
                    await pipe.send(frame)
                    await pipe.receive()
        assert not [record for record in caplog.records if record.exc_info], "it is no error of this node"
        await cluster.add(5)
        await cluster.same_everywhere()


@pytest.mark.slow
async def test_a_node_that_stops_in_a_transfer_leaves_nothing_behind(tmp_path: Path) -> None:
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        held = asyncio.Event()
        seen = 0

        def fault(sender: NodeId, to: NodeId, frame: bytes) -> bool:
            nonlocal seen
            seen += to == follower
            if seen == 20:
                held.set()
            return seen >= 20

        cluster.network.pipe_fault = fault
        cluster.network.heal()
        await held.wait()
        await cluster.stop(follower)
        assert cluster.shelves[follower].built == 0
        cluster.network.pipe_fault = None
        await cluster.stop(leader)
        assert all(source.closed for source in cluster.machine(leader).sources)
        await cluster.start(leader)
        await cluster.start(follower)
        await cluster.add(5)
        await cluster.same_everywhere()


async def test_a_state_whose_acknowledgement_was_lost_is_not_sent_again(tmp_path: Path) -> None:
    """Replies and pipes travel apart. The leader heard only from the pipe, and took the member for one that
    still needs a state. The next one was not needed, as nothing had been written. This went on without a
    backoff, and the member never got an entry."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)

        def mute(message: Message) -> float:
            is_answer = isinstance(message, AppendEntriesReply) and not message.rejected
            return DROP if is_answer and message.sender == follower else 0.0

        cluster.network.fault = mute
        cluster.network.heal()
        stats = cluster.nodes[leader].stats
        await until(lambda: stats.snapshots_sent, "the state is there, and its sender knows")
        cluster.network.fault = None
        core = cluster.nodes[leader]._core
        assert core is not None

        def is_followed() -> bool:
            peer = next(peer for peer in core.status().peers if peer.node_id == follower)
            return peer.flow == "replicate" and peer.match_index == core.last_index

        await until(is_followed, "the leader knows where the member stands")
        assert len(cluster.machine(leader).sources) == 1
        await cluster.add(10)
        await cluster.same_everywhere()


@pytest.mark.slow
@virtually
async def test_a_state_that_takes_long_to_check_is_installed_all_the_same(tmp_path, monkeypatch) -> None:
    """The check of a large enough state takes longer than the sender waits. Such a state used to be thrown
    away, complete and checked, and sent again, and again."""
    finish, failures_at_checks = SnapshotReceiver._finish, []

    def finish_slowly(receiver, *arguments):
        failures_at_checks.append(stats.snapshots_failed)
        receiver._worker.stall(3.0)
        return finish(receiver, *arguments)

    async with Shelves(tmp_path, snapshot_keep_s=1.0, snapshot_stall_s=1.0) as cluster:
        leader, follower = await away(cluster)
        stats, machine = cluster.nodes[leader].stats, cluster.machine(follower)
        monkeypatch.setattr(SnapshotReceiver, "_finish", finish_slowly)
        cluster.network.heal()
        await until(lambda: machine.restores or failures_at_checks[1:], "it is installed, or sent again")
        assert len(failures_at_checks) == 1
        assert stats.snapshots_failed > failures_at_checks[0], "the sender gave up during the check"
        await cluster.same_everywhere()


async def test_a_sink_whose_sender_left_is_removed(tmp_path: Path) -> None:
    """It may take long to remove an earlier one, and the sender leaves meanwhile."""
    async with Shelves(tmp_path, snapshot_keep_s=0.2) as cluster:
        network = cluster.network
        assert network is not None
        leader, follower = await away(cluster)
        machine = cluster.machine(follower)
        begins, goes_on = threading.Event(), threading.Event()
        begin = machine.begin_restore
        sinks: list[ShelfSink] = []

        def slow_begin() -> ShelfSink:
            begins.set()
            assert goes_on.wait(20)
            sinks.append(begin())
            return sinks[-1]

        machine.begin_restore = slow_begin  # type: ignore[method-assign]
        network.heal()
        try:
            await until(begins.is_set, "it begins")
            network.isolate(follower, [i for i in cluster.members if i != follower])
            await until(lambda: cluster.nodes[leader].stats.snapshots_failed, "the sender is gone")
        finally:
            goes_on.set()
        await until(lambda: sinks and sinks[0].ends == "discarded", "it is removed")
        network.heal()
        await cluster.same_everywhere()


class PausingSource(ShelfSource):
    """Skips much data that is not sent before the piece at one position."""

    def __init__(self, source: ShelfSource, before: bytes, pause_s: float) -> None:
        self.__dict__.update(source.__dict__)
        self.before = before
        self.pause_s = pause_s

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        for chunk in super().chunks(after):
            if chunk.position == self.before:
                loop = asyncio.get_running_loop()
                end_s = loop.time() + self.pause_s
                while loop.time() < end_s:
                    loop.set_time(loop.time() + 0.01)  # in place of looking at what it passes over
                    yield SnapshotChunk(b"", b"1")
            yield chunk


@pytest.mark.slow
@pytest.mark.parametrize(
    "before",
    [pytest.param(b"0", id="at the beginning", marks=pytest.mark.slow), pytest.param(b"2", id="on the way")],
)
@virtually
async def test_a_source_may_skip_much_data_between_two_pieces(tmp_path: Path, before: bytes) -> None:
    """During a large delete, say. The receiver took the silence for a break, and each attempt, which resumed
    after the last piece, was silent for as long."""
    async with Shelves(tmp_path, snapshot_stall_s=2.0) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        machine = cluster.machine(leader)
        open_snapshot = machine.open_snapshot
        machine.open_snapshot = lambda: PausingSource(open_snapshot(), before, 3.0)  # type: ignore[method-assign]
        frames = 0

        def fault(sender: NodeId, to: NodeId, frame: bytes) -> bool:
            nonlocal frames
            frames += to == follower
            return frames == (3 if before == b"0" else 6) and to == follower

        cluster.network.pipe_fault = fault
        cluster.network.heal()
        await cluster.same_everywhere()
        stats = cluster.nodes[leader].stats
        assert stats.snapshots_failed == stats.snapshots_resumed == 1, "by the fault, among the heartbeats"


class PatientSink(ShelfSink):
    """Checks the state until it is told to give up."""

    def __init__(self, machine: ShelfMachine, is_checking: threading.Event) -> None:
        super().__init__(machine)
        self.is_checking = is_checking
        self.is_unwanted = threading.Event()

    def finish(self) -> None:
        self.is_checking.set()
        self.is_unwanted.wait()
        raise RuntimeError("it is not wanted any more")

    def give_up(self) -> None:
        self.is_unwanted.set()


@pytest.mark.slow
async def test_a_stop_does_not_wait_for_the_check_of_a_received_state(tmp_path: Path) -> None:
    """The check may take minutes, and whoever stops a process waits seconds."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        _, follower = await away(cluster)
        machine = cluster.machine(follower)
        is_checking = threading.Event()
        sink = PatientSink(machine, is_checking)
        machine.begin_restore = lambda: sink  # type: ignore[method-assign]
        cluster.network.heal()
        await until(is_checking.is_set, "it is checked")
        try:
            await asyncio.wait_for(cluster.stop(follower), 10)
        finally:
            sink.is_unwanted.set()
        assert sink.ends == "discarded" and cluster.shelves[follower].built == 0
        await cluster.start(follower)
        await cluster.same_everywhere()


async def test_a_source_that_cannot_be_closed_does_not_stop_later_attempts(tmp_path: Path) -> None:
    """The error was lost, and the leader believed for ever that the member was being sent a state."""
    async with Shelves(tmp_path) as cluster:
        assert cluster.network is not None
        leader, follower = await away(cluster)
        machine = cluster.machine(leader)
        open_snapshot = machine.open_snapshot

        def unclosable() -> ShelfSource:
            source = open_snapshot()

            def close() -> None:
                source.closed += 1
                raise OSError(5, "Input/output error")

            source.close = close  # type: ignore[method-assign]
            return source

        machine.open_snapshot = unclosable  # type: ignore[method-assign]
        cluster.machine(follower).spoils_at = 7
        cluster.network.heal()
        await until(lambda: machine.sources and machine.sources[0].closed, "it was refused")
        cluster.machine(follower).spoils_at = -1
        await cluster.same_everywhere()
