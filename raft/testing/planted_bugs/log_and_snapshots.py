"""Planted bugs of the log, of commits and of snapshots."""

from __future__ import annotations

from dataclasses import replace

from raft.core.leader import Leadership
from raft.core.messages import AppendEntries
from raft.core.raft import Raft
from raft.core.ready import Ready, Role
from raft.core.types import Entry, LogIndex, LogPosition, SnapshotMeta, Term
from raft.runtime.state_machine import SnapshotSource
from raft.testing.nodes.core_node import CoreNode
from raft.testing.nodes.snapshots import Receiver
from raft.testing.nodes.state_machine import KeyValueMachine, KeyValueSource


class _CountsOldTerms(Leadership):
    __slots__ = ()

    def quorum_commit_index(self) -> LogIndex:
        index = self.membership.quorum_index(
            {member: self.progress[member].match_index for member in self._members}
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


class ReplyBeforeSync(Raft):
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
        self._snapshot = meta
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
        self._snapshot = meta
        return True


class CompactsWhatIsApplied(CoreNode):
    """Cuts the log up to what is applied, even if it is not flushed (known bug 18)."""

    def _apply(self) -> None:
        super()._apply()
        if self.world.profile.snapshots.compacts:
            self.later(0, self.writer.compact, self.machine.applied_index)


class _MarksFirst(Receiver):
    def may_write_mark(self) -> bool:
        return self._node.is_apply_idle

    def mark_published(self) -> None:
        incoming = self._install
        assert incoming is not None
        super().mark_published()
        if self._node.up:
            incoming.sink.commit()
            self._node.snapshot_machine.restore(incoming.sink, incoming.meta.index)
            self._node.world.cluster.state_restored(self._node.node_id, incoming.meta.index)
            self._node.world.cluster.state_flushed(self._node.node_id, incoming.meta.index)
            self._node.state_replaced(incoming.meta)


class MarkBeforeState(CoreNode):
    """Lets the log start after a snapshot before that is the state (etcd #10219, PR 11888; known bug 19)."""

    make_receiver = _MarksFirst


class RepeatsWhatWasSkipped(CoreNode):
    """Retries a proposal because no entry told of it, although a snapshot replaced the entries."""

    def _skip_proposals(self, term: Term) -> None:
        pass


class SnapshotOfNewest(CoreNode):
    """Labels a snapshot with the newest entry instead of the last one applied (known bug 22)."""

    def open_snapshot(self) -> SnapshotSource:
        assert isinstance(self.machine, KeyValueMachine)
        return KeyValueSource(self.machine.state, self.core.last_index)
