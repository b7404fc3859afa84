"""Timers for the messages that a leader defers, because they usually turn out to be unnecessary.

    a new commit index      the next append carries it (Config.delays_commits)
    a round of reads        the quorum that was quickest last time confirms it (Config.asks_quorum_first)
    the next round          it collects reads until the previous one is confirmed (raft/core/reads.py)
    the next append         under load, it collects entries until the previous one is acknowledged

The next heartbeat would make up for all four. These timers do so sooner, and only affect latency.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from raft.core.raft import Raft
from raft.core.ready import Ready
from raft.core.types import LogIndex

COMMIT_DELAY_S = 0.004
"""How long a leader waits for an append on which to piggyback a new commit index; up to twice as long if
another commit follows. A client that writes in a loop usually sends its next write sooner."""

ROUND_DELAY_S = 0.003
"""When a round of reads is overdue: the other members are then asked too, and the next round may begin. It
takes up to twice as long if the round closely follows another."""

APPEND_DELAY_FACTOR = 3
"""A busy leader holds entries back for this many times the delay of its event loop, or up to twice as long.
So batches grow with the load, but do not wait for a round trip to a distant member."""


class DeferredMessages:
    """Owned by the driver. `wake` makes it take the core's next Ready."""

    def __init__(self, core: Raft, wake: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._core = core
        self._wake = wake
        self._commit_timer: asyncio.TimerHandle | None = None
        self._round_timer: asyncio.TimerHandle | None = None
        self._append_timer: asyncio.TimerHandle | None = None
        self._append_delay_s = 0.0
        self._last_deferred_s = -math.inf
        self._expects_append = False
        """Whether the last append came in time to carry a commit, however long its replication then took."""

    def stop(self) -> None:
        for timer in (self._commit_timer, self._round_timer, self._append_timer):
            if timer is not None:
                timer.cancel()

    def report_load(self, loop_delay_s: float) -> None:
        """Coalesce appends while the event loop is busy. `loop_delay_s` is 0 if it is not."""
        self._append_delay_s = APPEND_DELAY_FACTOR * loop_delay_s
        self._core.set_coalescing(loop_delay_s > 0)

    def appended(self) -> None:
        """Record that the leader has appended entries."""
        self._expects_append = self._loop.time() - self._last_deferred_s <= COMMIT_DELAY_S
        if self._append_delay_s and self._append_timer is None:
            self._start_append_timer()

    def _start_append_timer(self) -> None:
        self._append_timer = self._loop.call_later(
            self._append_delay_s, self._send_entries, self._core.last_index
        )

    def _send_entries(self, overdue_index: LogIndex) -> None:
        core, self._append_timer = self._core, None
        core.entries_overdue(overdue_index)
        self._wake()
        if core.leadership is not None and core.last_index > overdue_index:
            self._start_append_timer()

    def on_ready(self, ready: Ready) -> None:
        """Start the timers for what a leader's Ready has deferred."""
        if ready.commit_broadcast_pending:
            self._defer_commit()
        if ready.has_timed_round and self._round_timer is None:
            self._check_round(0)

    def _defer_commit(self) -> None:
        self._last_deferred_s = self._loop.time()
        if not self._expects_append:
            # Writes are rare, so no append is likely to follow, and watches may wait at the followers.
            self._core.broadcast_commit()
        elif self._commit_timer is None:
            self._check_commit(0)

    def _check_commit(self, overdue_index: LogIndex) -> None:
        core, self._commit_timer = self._core, None
        if not core.commit_broadcast_pending:
            return
        if core.commit_index > overdue_index:  # an append has probably carried the earlier commit
            self._commit_timer = self._loop.call_later(COMMIT_DELAY_S, self._check_commit, core.commit_index)
        else:
            core.broadcast_commit()
            self._wake()

    def _check_round(self, overdue_round: int) -> None:
        current, self._round_timer = self._core.timed_round, None
        if not current:
            return
        if current != overdue_round:
            self._round_timer = self._loop.call_later(ROUND_DELAY_S, self._check_round, current)
        else:
            self._core.round_overdue()
            self._wake()
