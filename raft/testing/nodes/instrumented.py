"""Instrumented versions of a node's core, log and state machine, which report to the checkers.

Each class wraps the real implementation, and reports its requests and results to checkers/cluster.py. The
checkers see the runtime only through the calls that reach these classes, and their timing. The classes also
inject crashes, between two steps or during a write.

A *mark* is the log record which says that a snapshot has replaced the log (SnapshotMark).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple, cast

from raft.common.origin import ORIGIN_BYTES
from raft.core.errors import ProposalDropped
from raft.core.raw_node import RawNode
from raft.core.ready import MembershipView, Proposed, Ready, Role, SoftState, StorageAppend, StorageAppendDone
from raft.core.types import Entry, EntryKind, HardState, LogIndex, Membership, SnapshotMeta, Term
from raft.runtime.state_machine import (
    Command,
    SnapshotChunk,
    SnapshotMachine,
    SnapshotSink,
    SnapshotSource,
    StateMachine,
    finish_write,
)
from raft.storage.log_store import LogStore, StagedBatch
from raft.testing.checkers.configurations import described
from raft.testing.checkers.invariants import Violation
from raft.testing.world.clock import TICK
from raft.testing.world.event_loop import TICK_S

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode


def watched(base: type[RawNode], node: SimNode) -> type[RawNode]:
    """Return a subclass of `base` that reports to the checkers."""
    observer = _ReadyObserver(node)

    class Watched(base):  # type: ignore[misc, valid-type]
        def tick(self) -> None:
            node.world.counts["ticks"] += 1
            super().tick()

        def propose(
            self, payloads: Sequence[bytes], max_batch_delay_us: int = 0, expects_more: bool = True
        ) -> Proposed:
            counts = node.world.counts
            try:
                proposed: Proposed = super().propose(payloads, max_batch_delay_us, expects_more)
            except ProposalDropped:
                counts["proposals_refused"] += 1
                raise
            counts["proposals"] += 1
            counts["proposals_forwarded"] += bool(proposed.request_id)
            return proposed

        def ready(self) -> Ready:
            ready: Ready = super().ready()
            node.check(observer.observe, ready)
            return ready

        def offer_snapshot(self, meta: SnapshotMeta) -> bool:
            node.check(node.world.cluster.snapshot_offered, node.node_id, meta)
            is_wanted: bool = super().offer_snapshot(meta)
            node.world.counts["snapshots_refused_as_stale"] += not is_wanted
            node.world.note(node.node_id, "is offered the snapshot at {}: {}", meta.index, is_wanted)
            if is_wanted:
                node.maybe_kill("offer")
            return is_wanted

    return Watched


class _ReadyObserver:
    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._role = Role.FOLLOWER

    def observe(self, ready: Ready) -> None:
        node = self._node
        node.replaced_disks.check_leadership(node.core)
        world, core = node.world, node.core
        if ready.soft_state is not None:
            self._report_role(ready.soft_state)
        if ready.append is not None:
            self._report_append(ready.append)
        for answer in ready.changes:
            world.counts["changes_refused"] += answer.refusal is not None
        if ready.membership is not None:
            self._report_members(ready.membership)
        leads = core.role is Role.LEADER
        world.stepped(node, core.term, leads, core.commit_index, core.last_index)
        if node.replaced_disks.must_restart():
            node.kill_now(power_cut=False)

    def _report_append(self, append: StorageAppend) -> None:
        node = self._node
        world, core = node.world, node.core
        leads = core.term if core.role is Role.LEADER else 0
        record = world.cluster.nodes[node.node_id]
        if append.entries and append.entries[0].index <= record.last_index:
            world.counts["tail_truncations"] += 1
            world.note(node.node_id, "overwrites its log from index {}", append.entries[0].index)
            is_replaced = append.entries[0].index <= record.configurations.newest_index
            world.counts["changes_rolled_back"] += is_replaced
        world.cluster.append_requested(node.node_id, append, leads)

    def _report_members(self, view: MembershipView) -> None:
        node, world = self._node, self._node.world
        before, node.view = node.view, view
        if world.trace is not None:
            is_uncommitted = view.effective_index > view.committed_index
            position = f"at {view.effective_index}" + (", not committed" if is_uncommitted else "")
            world.note(node.node_id, "has membership {}, {}", described(view.effective), position)
        if node.core.role is Role.LEADER and view.effective_index != before.effective_index:
            world.counts["changes_appended"] += 1
            node.world.critical_moment(node)

    def _report_role(self, state: SoftState) -> None:
        node, counts = self._node, self._node.world.counts
        before, self._role = self._role, state.role
        if state.role is Role.LEADER and before is not Role.LEADER:
            counts["leaders_elected"] += 1
            node.world.critical_moment(node)
        elif before is Role.LEADER and state.role is not Role.LEADER:
            counts["leaders_deposed"] += 1
        if state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) and before is Role.FOLLOWER:
            counts["elections_started"] += 1
        if node.world.trace is not None:
            leader = f", leader {state.leader}" if state.leader not in (0, node.node_id) else ""
            node.world.note(node.node_id, "is {} in term {}{}", state.role.value, state.term, leader)


class WatchedLog(LogStore):
    """A LogStore that reports to the checkers. `node` is set right after `open_log` creates it."""

    node: SimNode

    def write(self, appends: Sequence[StorageAppend]) -> None:
        node = self.node
        has_mark = any(append.snapshot is not None for append in appends)
        if has_mark:
            node.maybe_cut_power()
        with node.disk_activity("mark" if has_mark else "write"):
            super().write(appends)
        self._report_durable(appends)
        if has_mark:
            node.maybe_kill("mark")

    def stage(self, appends: Sequence[StorageAppend]) -> StagedBatch | None:
        self._staged = appends
        return super().stage(appends)

    def finish(self, staged: StagedBatch, result: Callable[[], float]) -> None:
        super().finish(staged, result)
        self.node.world.counts["group_commits_staged"] += 1
        self._report_durable(self._staged)

    def _report_durable(self, appends: Sequence[StorageAppend]) -> None:
        node = self.node
        node.world.counts["group_commits"] += 1
        node.world.counts["group_commits_of_many"] += len(appends) > 1
        node.check(self._check_write_order, appends)
        node.check(node.world.cluster.append_durable, node.node_id, appends)

    def publish(self, append: StorageAppend) -> None:
        self.node.check(self._check_durable, append)
        super().publish(append)
        if append.snapshot is not None:
            counts, cluster = self.node.world.counts, self.node.world.cluster
            counts["snapshots_installed"] += 1
            counts["snapshots_with_other_members"] += append.snapshot.membership != cluster.initial
            self.node.maybe_kill("publish")

    def compact(self, index: LogIndex) -> LogIndex:
        node, cluster = self.node, self.node.world.cluster
        node.check(cluster.compaction_requested, node.node_id, index)
        node.maybe_cut_power()
        with node.disk_activity("compaction"):
            first_index = super().compact(index)
        node.check(cluster.compaction_durable, node.node_id, first_index)
        node.world.counts["compactions"] += 1
        node.world.note(node.node_id, "compacts its log; first index is now {}", first_index)
        node.maybe_kill("compaction")
        return first_index

    def reset(self, index: LogIndex, term: Term, membership: Membership) -> None:
        node = self.node
        node.world.counts["marks_set_at_start"] += 1
        newer = HardState(term, 0, index) if term > self.hard_state.term else None
        meta = SnapshotMeta(index, term, membership)
        mark = StorageAppend((), newer, True, (), StorageAppendDone(0, 0, 0), meta)
        node.check(node.world.cluster.append_requested, node.node_id, mark, 0)
        super().reset(index, term, membership)
        node.maybe_kill("reset")

    def _check_write_order(self, appends: Sequence[StorageAppend]) -> None:
        """Check that the writer neither skips nor reorders appends."""
        pending = self.node.world.cluster.nodes[self.node.node_id].pending
        for append, queued in zip(appends, pending, strict=False):
            if append.done != queued.done or append.entries != queued.entries:
                raise Violation(
                    "written_as_asked",
                    f"node {self.node.node_id} writes {append.done}, but {queued.done} is next in the queue",
                )

    def _check_durable(self, append: StorageAppend) -> None:
        """Check that an append is durable by the time it is published, unless it had nothing to write."""
        cluster, node_id = self.node.world.cluster, self.node.node_id
        pending = cluster.nodes[node_id].pending
        if pending and pending[0].done is append.done:
            if append.entries or append.hard_state is not None or append.snapshot is not None:
                raise Violation("published_is_durable", f"node {node_id} publishes {append.done}")
            cluster.append_durable(node_id, [append])
        elif any(queued.done is append.done for queued in pending):
            raise Violation("published_is_durable", f"node {node_id} publishes {append.done} out of order")


class Boxed(NamedTuple):
    """A wrapper for a command's result inside raft.Node. Without it, an exception that the machine returns
    would be raised like a node error."""

    result: object


def watched_machine(node: SimNode) -> StateMachine:
    """Return a proxy for the application's machine, which is opened later along with the log."""
    proxy = _WatchedSnapshotMachine if node.world.application.can_snapshot else _WatchedMachine
    return cast(StateMachine, proxy(node))  # `apply_sliced` replaces `apply`


class _WatchedMachine:
    """A proxy that checks each call to a node's state machine, and injects delays and crashes."""

    def __init__(self, node: SimNode) -> None:
        self._node = node

    @property
    def applied_index(self) -> LogIndex:
        return self._node.machine.applied_index

    @property
    def is_lost(self) -> bool:
        return getattr(self._node.machine, "is_lost", False)

    def apply_sliced(
        self, commands: Sequence[Command], applied_index: LogIndex
    ) -> Generator[float | None, None, Sequence[object]]:
        node, machine = self._node, self._node.machine
        if node.world.profile.apply_delay_max > TICK // 20:
            yield self._draw_pause()
        entries = node.check(self._check_input, commands, applied_index)
        # Every command counts as awaited, so that the results of all nodes can be compared.
        awaited = [Command(*command) for command in commands]
        try:
            results = yield from self._apply(awaited, applied_index)
        except Exception as error:
            node.loop.add_finding(error)
            raise
        node.check(node.world.application.check_applied, node.node_id, machine, entries, results)
        return [Boxed(result) for result in results]

    def _apply(
        self, commands: Sequence[Command], applied_index: LogIndex
    ) -> Generator[float | None, None, Sequence[object]]:
        """Apply the commands, with a pause wherever the machine yields."""
        machine = self._node.machine
        if not hasattr(machine, "apply_sliced"):
            return machine.apply(commands, applied_index)
        with closing(machine.apply_sliced(commands, applied_index)) as work:
            while True:
                try:
                    next(work)
                except StopIteration as done:
                    return cast("Sequence[object]", done.value)
                yield self._draw_pause()

    def _draw_pause(self) -> float | None:
        """Return a random delay of the state machine's disk in seconds, or None for no delay."""
        node = self._node
        delay = node.delay(node.world.profile.apply_delay_max)
        return delay * TICK_S / TICK if node.random.random() < 0.7 else None

    def flush_wanted(self) -> bool:
        """Flush at random, ignoring the machine's preference: a node may flush at any time, to compact its
        log."""
        node = self._node
        node.check(node.machine.flush_wanted)
        return node.random.random() < node.world.profile.snapshots.flush_share

    def finish_write(self) -> None:
        self._node.check(finish_write, self._node.machine)

    def flush(self) -> LogIndex:
        node, cluster = self._node, self._node.world.cluster
        is_lost = cluster.nodes[node.node_id].is_state_lost
        index = node.check(node.machine.flush)
        node.world.counts["flushes"] += 1
        if not is_lost:
            # A graceful stop may flush while a mark is still being written to the log.
            intent = node.directory.installing()
            is_installing = intent is not None and intent[0] == index
            node.check(cluster.state_flushed, node.node_id, index, is_installing=is_installing)
        node.maybe_kill("flush")
        return index

    def close(self) -> None:
        if self._node.has_machine:  # startup may fail before the machine is opened
            self._node.check(self._node.machine.close)

    def _check_input(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[Entry]:
        """Check that the machine receives the next committed entries without gaps, and return them."""
        node, cluster = self._node, self._node.world.cluster
        record = cluster.nodes[node.node_id]
        low = node.machine.applied_index
        if low != record.applied_index or not low < applied_index < len(cluster.committed):
            raise Violation(
                "state_machine_safety",
                f"node {node.node_id} at {low} applies through {applied_index}; the commit index is"
                f" {len(cluster.committed) - 1}",
            )
        entries = cluster.committed[low + 1 : applied_index + 1]
        expected = [
            Command(entry.index, entry.term, entry.data[ORIGIN_BYTES:])
            for entry in entries
            if entry.kind == EntryKind.COMMAND
        ]
        if list(commands) != expected:
            raise Violation(
                "state_machine_safety",
                f"node {node.node_id} applies {[command[:2] for command in commands]} where"
                f" {[command[:2] for command in expected]} are committed",
            )
        cluster.applied(node.node_id, entries)
        node.world.counts["entries_applied"] += len(entries)
        return entries


class _WatchedSnapshotMachine(_WatchedMachine):
    @property
    def inner(self) -> SnapshotMachine:
        return cast(SnapshotMachine, self._node.machine)

    def open_snapshot(self) -> SnapshotSource:
        node, world = self._node, self._node.world
        world.counts["snapshots_begun"] += 1
        return _WatchedSource(node, node.check(world.application.open_snapshot, node.node_id, self.inner))

    def begin_restore(self) -> SnapshotSink:
        return _WatchedSink(self._node, self._node.check(self.inner.begin_restore))

    def restore(self, sink: _WatchedSink, index: LogIndex) -> None:
        self._node.check(self._restore, sink.inner, index)
        self._node.maybe_kill("restore")

    def _restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        node_id, world = self._node.node_id, self._node.world
        world.cluster.state_restored(node_id, index)
        self.inner.restore(sink, index)
        if (at := self.applied_index) != index:
            raise Violation("restored_index", f"node {node_id} is at {at} after restoring snapshot {index}")
        world.application.check_state(node_id, self.inner, "a restored state")
        world.note(node_id, "restores the snapshot at {}", index)


class _WatchedSource:
    def __init__(self, node: SimNode, inner: SnapshotSource) -> None:
        self.index = inner.index
        self._inner = inner
        self._node = node
        self._is_started = False

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        node = self._node
        node.world.counts["snapshots_restarted"] += self._is_started and after is None
        self._is_started = True
        chunks = node.check(self._inner.chunks, after)
        while (chunk := node.check(next, chunks, None)) is not None:
            yield chunk

    def close(self) -> None:
        self._node.check(self._inner.close)


class _WatchedSink:
    def __init__(self, node: SimNode, inner: SnapshotSink) -> None:
        self.inner = inner
        self._node = node

    def write(self, data: bytes) -> None:
        self._node.maybe_fail_sink()
        self._node.check(self.inner.write, data)
        self._node.maybe_kill("receive")

    def finish(self) -> None:
        self._node.maybe_fail_sink()
        self._node.replaced_disks.on_snapshot()
        self._node.check(self.inner.finish)
        self._node.maybe_kill("finish")

    def commit(self) -> None:
        node, cluster = self._node, self._node.world.cluster
        intent = node.directory.installing()
        if intent is not None:
            node.maybe_kill("note")
        was_lost = cluster.nodes[node.node_id].is_state_lost
        node.check(self.inner.commit)
        node.world.counts["states_repaired"] += was_lost
        index = cluster.nodes[node.node_id].offered_index
        node.check(cluster.state_flushed, node.node_id, index, is_installing=intent is not None)
        node.maybe_kill("commit")

    def discard(self) -> None:
        self._node.check(self.inner.discard)
