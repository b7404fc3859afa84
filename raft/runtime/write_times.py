"""Measures write latency on the leader: the time until each member persists a write, until it is committed,
and until it is applied.

One write is sampled every half second, from the turn in which it is appended. Other writes have no overhead.
"""

from collections.abc import Callable
from typing import Final

from raft.common.plugins import Plugin, Plugins
from raft.core.acks.policy import AckView
from raft.core.raw_node import RawNode
from raft.core.ready import Ready, Role
from raft.core.types import LogIndex, NodeId, Term
from raft.storage.durations import Durations

SAMPLE_INTERVAL_S: Final = 0.5
"""The time between the starts of two sampled writes."""
SAMPLE_TIMEOUT_S: Final = 5.0
"""An active member that has not persisted the write by then is recorded with this latency."""


class WriteTimes:
    """Latency histograms of sampled writes. All methods run on the event loop's thread."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.members: dict[NodeId, Durations] = {}
        """Time until each member acknowledged persisting the write, during this member's last term as
        leader."""
        self.committed = Durations()
        """The time until the write was committed."""
        self.applied = Durations()
        """The time from its commit until it was applied."""
        self._term: Term = 0
        self._index: LogIndex = 0
        self._began_s = 0.0
        self._committed_s: float | None = None
        self._is_applied = False
        self._missing: set[NodeId] = set()
        self.due_s = now_s()
        """When the next write may be sampled."""
        self.is_sampling = False

    def begin(self, view: AckView, index: LogIndex) -> None:
        """Start sampling the write with this index, which this member has just appended as the leader."""
        if view.term != self._term:
            self._term, self.members = view.term, {}
        self._index, self._began_s, self._committed_s = index, self._now_s(), None
        self._is_applied, self._missing = False, set(view.members)
        self.due_s = self._began_s + SAMPLE_INTERVAL_S
        self.is_sampling = True

    def update(self, view: AckView, commit_index: LogIndex, applied_index: LogIndex) -> None:
        """Record the sampled write's progress since the last call."""
        if view.term != self._term:
            self.is_sampling = False  # the write may have been overwritten
            return
        now_s = self._now_s()
        took_s = now_s - self._began_s
        timed_out = took_s >= SAMPLE_TIMEOUT_S
        for node_id in self._missing & view.members.keys():
            progress = view.members[node_id]
            if progress.persisted_index >= self._index or (timed_out and progress.is_heard):
                self._missing.remove(node_id)
                self.members.setdefault(node_id, Durations()).add(took_s)
        if self._committed_s is None and commit_index >= self._index:
            self._committed_s = now_s
            self.committed.add(took_s)
        if self._committed_s is not None and not self._is_applied and applied_index >= self._index:
            self._is_applied = True
            self.applied.add(now_s - self._committed_s)
        if timed_out or (self._is_applied and not self._missing):
            self.is_sampling = False


class WriteSampler(Plugin):
    """Feeds `times` from the driver's turns. It is active while a sample is due or being taken."""

    def __init__(self, core: RawNode, plugins: Plugins, now_s: Callable[[], float]) -> None:
        self._core = core
        self._plugins = plugins
        self._now_s = now_s
        self.times = WriteTimes(now_s)

    def after_tick(self, now_s: float) -> None:
        is_due = self._core.view.role is Role.LEADER and now_s >= self.times.due_s
        self._plugins.set_active(self, is_due or self.times.is_sampling)

    def on_ready(self, ready: Ready) -> None:
        """Record a commit before it is applied, or sample the entry that the leader has just appended."""
        if self.times.is_sampling:
            self._update()
        elif ready.append and ready.append.entries and self._core.view.role is Role.LEADER:
            if self._now_s() >= self.times.due_s:
                self.times.begin(self._core.acks.view, ready.append.entries[-1].index)
                self._plugins.set_active(self, True)

    def end_turn(self) -> None:
        if self.times.is_sampling:
            self._update()

    def _update(self) -> None:
        core = self._core
        self.times.update(core.acks.view, core.view.commit_index, core.view.applied_index)
        self._plugins.set_active(self, self.times.is_sampling)
