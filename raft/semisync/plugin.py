"""Connects the ack policy to the driver (raft/common/plugins.py).

The plugin is active while a policy is on, a write waits for acknowledgements, or a member has asked for
progress reports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raft.common.deadlines import Deadlines
from raft.common.plugins import Plugin, Plugins
from raft.core.messages import Message
from raft.core.raft import Raft
from raft.core.ready import Ready
from raft.core.types import LogIndex
from raft.semisync.health import AckMonitor
from raft.semisync.stats import AckStats, collect_stats
from raft.semisync.tracker import ACK_MESSAGES, AckTracker
from raft.semisync.waits import AckWaits
from raft.storage.compaction import SegmentSpan


class SemiSync(Plugin):
    """Feeds the tracker and the waiting writes. Those belong to the table of proposals, which fails them when
    the node stops."""

    message_types = ACK_MESSAGES

    def __init__(
        self, core: Raft, tracker: AckTracker, plugins: Plugins, *, tick_s: float, election_ticks: int
    ) -> None:
        self._core = core
        self._plugins = plugins
        self._clock = clock = asyncio.get_running_loop().time
        self._tick_s = tick_s
        self._monitor = AckMonitor()
        self.tracker = tracker
        self.waits = AckWaits(
            own_id=core.node_id,
            clock=clock,
            deadlines=Deadlines(tick_s, clock()),
            want=lambda applied: tracker.want(applied=applied),
            want_ticks=max(election_ticks // 2, 1),
        )
        self.waits.policy_committed(core.membership.committed.ack, tracker.policy_begin_index)
        self.waits.term_began(core.term)
        tracker.on_needed = self._update_activity
        self._update_activity()

    def stats(self, segments: Sequence[SegmentSpan]) -> AckStats:
        health = self._monitor.health(self.tracker.view, self._clock())
        return collect_stats(self._core, self.tracker, self.waits, health, segments, self._tick_s * 1000.0)

    def _update_activity(self) -> None:
        self._plugins.set_active(self, self.tracker.is_needed or self.waits.is_on or self.waits.count > 0)

    def on_append_done(self) -> None:
        self.tracker.append_done()

    def on_message(self, message: Message) -> None:
        self.tracker.on_message(message)

    def on_tick(self) -> None:
        self.tracker.on_tick()
        self._update_activity()

    @property
    def has_work(self) -> bool:
        return self.tracker.has_work

    def on_ready(self, ready: Ready) -> None:
        """Pass progress, policy and term to the waiting writes, before any entry of `ready` is applied."""
        if (view := self.tracker.on_ready(ready)) is not None:
            self.waits.progress_reported(view)
        if ready.membership is not None:
            self.waits.policy_committed(ready.membership.committed.ack, self.tracker.policy_begin_index)
            self._update_activity()
        if ready.soft_state is not None:
            self.waits.term_began(ready.soft_state.term)
            self.waits.request_reports()  # a new leader does not know that writes wait here

    def on_applied(self, index: LogIndex) -> None:
        self.tracker.apply_done()
        self.waits.applied_here(index)

    def end_turn(self) -> None:
        if self.waits.needs_judging:
            self.waits.judge()

    def on_restored(self, index: LogIndex) -> None:
        self.waits.applied_here(index)

    def after_tick(self, now_s: float) -> None:
        if self.waits.is_on:
            self._monitor.observe(self.tracker.view, now_s)
        else:
            self._monitor.reset()
        self.waits.tick(now_s)
