"""Connects the writes that wait for the ack policy to the driver (raft/common/plugins.py).

The plugin is active while a policy is on, a write waits for acknowledgements, or a member has asked for
progress reports.
"""

import asyncio
from collections.abc import Sequence

from raft.common.deadlines import Deadlines
from raft.common.plugins import Plugin, Plugins
from raft.core.raw_node import RawNode
from raft.core.ready import AcksWanted, Ready
from raft.core.types import LogIndex
from raft.semisync.health import AckMonitor
from raft.semisync.stats import AckStats, collect_stats
from raft.semisync.waits import AckWaits
from raft.storage.compaction import SegmentSpan


class SemiSync(Plugin):
    """Passes member progress to the waiting writes. The proposal table owns those writes, and fails them when
    the node stops."""

    def __init__(self, core: RawNode, plugins: Plugins, *, tick_s: float, election_ticks: int) -> None:
        self._core = core
        self._plugins = plugins
        self._clock = clock = asyncio.get_running_loop().time
        self._tick_s = tick_s
        self._monitor = AckMonitor()
        self.waits = AckWaits(
            own_id=core.view.node_id,
            clock=clock,
            deadlines=Deadlines(tick_s, clock()),
            want=self.request_reports,
            want_ticks=max(election_ticks // 2, 1),
        )
        self.waits.policy_committed(core.view.membership.committed.ack, core.acks.policy_begin_index)
        self.waits.term_began(core.view.term)
        self._update_activity()

    def request_reports(self, applied: bool) -> None:
        """Ask for each member's persisted index and, if `applied`, its applied index."""
        self._core.report(AcksWanted(applied))
        self._update_activity()

    def stats(self, segments: Sequence[SegmentSpan]) -> AckStats:
        health = self._monitor.health(self._core.acks.view, self._clock())
        return collect_stats(self._core, self.waits, health, segments, self._tick_s * 1000.0)

    def _update_activity(self) -> None:
        self._plugins.set_active(self, self._core.acks.is_needed or self.waits.is_on or self.waits.count > 0)

    def on_tick(self) -> None:
        self._update_activity()

    def on_ready(self, ready: Ready) -> None:
        """Pass progress, policy and term to the waiting writes, before any entry of `ready` is applied."""
        if ready.acks is not None:
            self.waits.progress_reported(ready.acks)
        if ready.membership is not None:
            self.waits.policy_committed(ready.membership.committed.ack, self._core.acks.policy_begin_index)
        if ready.soft_state is not None:
            self.waits.term_began(ready.soft_state.term)
            self.waits.request_reports()  # a new leader does not know that writes wait here
        self._update_activity()

    def on_applied(self, index: LogIndex) -> None:
        self.waits.record_applied(index)

    def end_turn(self) -> None:
        if self.waits.needs_evaluation:
            self.waits.evaluate()

    def on_restored(self, index: LogIndex) -> None:
        self.waits.record_applied(index)

    def after_tick(self, now_s: float) -> None:
        if self.waits.is_on:
            self._monitor.observe(self._core.acks.view, now_s)
        else:
            self._monitor.reset()
        self.waits.tick(now_s)
