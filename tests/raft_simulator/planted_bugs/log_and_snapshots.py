"""Planted bugs of the log, of commits and of snapshots."""

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any, cast

from raft.core.leader import Leadership
from raft.core.messages import AppendEntries, Message
from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.core.ready import Ready, Role, StorageAppend
from raft.core.types import Entry, LogIndex, LogPosition, SnapshotMeta
from raft.runtime.driver import Driver
from raft.runtime.log_writer import LogWriter
from raft.runtime.node import Node
from raft.runtime.snapshots.compaction import LogCompaction
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import Profile, with_diverging_logs
from raft.testing.nodes.state_machine import KeyValueSource
from raft.testing.world.clock import TICK


class _CountsOldTerms(Leadership):
    __slots__ = ()

    def quorum_commit_index(self) -> LogIndex:
        index = self.membership.quorum_index(
            {member: self.progress[member].counted_index for member in self._members}
        )
        return max(index, self._log.commit_index)


class CommitOldTermByCount(Raft):
    """Commits whatever a majority has, even entries of older terms (paper Figure 8; PySyncObj #169)."""

    def become_leader(self) -> None:
        super().become_leader()
        assert self.leadership is not None
        self.leadership.__class__ = _CountsOldTerms


class TruncateOnAnyAppend(Raft):
    """Cuts the log after every append, even without a conflict (openraft commit 9540c904; PySyncObj
    0.3.17)."""

    def _step_append(self, message: AppendEntries) -> None:
        log, entries = self.log, message.entries
        commit, matches = log.commit_index, log.matches(message.prev_index, message.prev_term)
        if entries and matches and message.prev_index >= commit and entries[-1].index < log.last_index:
            log.append(entries)
        super()._step_append(message)


class ReplyBeforeSync(RawNode):
    """Sends votes and acknowledgements at once, and writes later (Jepsen on NATS 2.12.1)."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.append is not None:
            ready.messages.extend(ready.append.replies)
            ready.append = replace(ready.append, replies=())
        return ready


class OlderSnapshotRollsBack(Raft):
    """Takes any snapshot, even one that is older than its state (openraft #543; etcd PR 1763)."""

    def offer_snapshot(self, meta: SnapshotMeta) -> bool:
        log = self.log
        if meta.index > log.commit_index or log.is_restoring or self.role is Role.LEADER:
            return super().offer_snapshot(meta)
        log._restoring = LogPosition(meta.term, meta.index)
        log._recent, log._recent_index = [], meta.index + 1
        log.last_index, log.last_term = meta.index, meta.term
        log.stable_index = meta.index
        log.next_write_index = meta.index + 1
        log.commit_index = log.applying_index = meta.index
        self.pending_snapshot, self.may_have_rare_output = meta, True
        return True


class SnapshotKeepsConflict(Raft):
    """Keeps the log after a snapshot even if it came from another leader (openraft #559, #753, #1930)."""

    def offer_snapshot(self, meta: SnapshotMeta) -> bool:
        log = self.log
        tail: list[Entry] = []
        if log.first_index - 1 <= meta.index < log.last_index and not log.is_restoring:
            tail.extend(log.entries(meta.index + 1, log.last_index + 1, 1 << 40))
        is_wanted = super().offer_snapshot(meta)
        if is_wanted:
            log._recent = tail
        return is_wanted


class SnapshotDropsAcknowledged(Raft):
    """Replaces its log by a snapshot although the log also has later entries, which were acknowledged
    (camunda #6092)."""

    def offer_snapshot(self, meta: SnapshotMeta) -> bool:
        is_newer = meta.index > self.log.commit_index
        if not is_newer or self.role is Role.LEADER or not self.log.matches(meta.index, meta.term):
            return super().offer_snapshot(meta)
        self.log.restore(meta.index, meta.term)
        self.pending_snapshot, self.may_have_rare_output = meta, True
        return True


class _RepliesAtOnce(Driver):
    def _process_ready(self, ready: Ready, outgoing: list[Message]) -> None:
        if ready.append is not None:
            ready.messages += ready.append.replies
            ready.append = replace(ready.append, replies=())
        super()._process_ready(ready, outgoing)


class RepliesBeforeWrite(Node):
    """Sends votes and acknowledgements with the other messages, while it still writes (known bug 14)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.__class__ = _RepliesAtOnce
        return driver


class _CutsBehindApplied(LogCompaction):
    def compact(self) -> None:
        self._applier.flushed_index = self._parts.core.view.applied_index
        super().compact()


class CompactsWhatIsApplied(Node):
    """Cuts the log up to what is applied, even if it is not flushed (known bug 18)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.compaction.__class__ = _CutsBehindApplied
        return driver


class _HoldsNothing(LogWriter):
    def submit(self, append: StorageAppend) -> bool:
        is_done = super().submit(append)
        self.release()
        return is_done


class MarkBeforeState(Node):
    """Lets the log start after a snapshot that is not the state yet (etcd #10219, PR 11888; known bug 19)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.writer.__class__ = _HoldsNothing
        return driver


class _WritesLast(LogWriter):
    def _write_next(self) -> None:
        if len(self._waiting) > 1 and not any(append.snapshot for append in self._waiting):
            kept: Sequence[StorageAppend] = self._waiting[-1:]
            self._on_written(self._waiting[:-1])
            self._waiting = list(kept)
        super()._write_next()


class WritesTheLastOfMany(Node):
    """Writes only the last of the appends that have gathered, as if it stood for all."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.writer.__class__ = _WritesLast
        return driver


class SnapshotOfNewest(Node):
    """Labels a snapshot with the newest entry instead of the last one applied (known bug 22)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        core, machine = driver.components.parts.core, cast(Any, driver.components.parts.machine)
        machine.open_snapshot = lambda: KeyValueSource(machine.inner.state, core.view.last_index)
        return driver


def snapshots_overtake_messages(profile: Profile, random: Random) -> Profile:
    """Messages are slow and snapshots fast, so that a snapshot often ends in the middle of a log."""
    profile = with_diverging_logs(without_parts(profile, PARTS), random)
    network = replace(profile.network, delay_max=20, slow=0.8, slow_max=3 * TICK)
    return replace(profile, voters=3, network=network, cut_after_event=0.05, timeout_ticks=1.5)
