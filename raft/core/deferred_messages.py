"""Timers for messages that the leader defers in order to batch them or to avoid sending them at all.

* A new commit index waits to be piggybacked on the next append (Config.delays_commits).
* A read round (reads.py) is first sent only to the fastest quorum (Config.asks_quorum_first).
* The next read round accumulates reads until the previous round is confirmed.
* Under load, the next append accumulates entries until the previous append is acknowledged.

The next heartbeat would flush all four. The timers flush them sooner, so they affect only latency. At most
one timer of each kind runs. Timers are never cancelled: if one fires while newer work is deferred, it is
restarted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raft.core.log import RaftLog
from raft.core.ready import COMMIT_DELAY_S, Timer, TimerKind

if TYPE_CHECKING:
    from raft.core.leader import Leadership

ROUND_DELAY_S: Final = 0.003
"""The delay after which a read round is overdue: it is then sent to the remaining members, and the next round
may begin. The delay can double if the round closely follows another."""

APPEND_DELAY_FACTOR: Final = 3
"""A busy leader defers new entries for this multiple of its event loop lag, or up to twice as long. Batches
therefore grow with the load, but do not wait for a round trip to a distant member."""


class DeferredMessages:
    """Requests timers during one term as leader, and flushes the deferred messages when they fire."""

    __slots__ = ("_leadership", "_log", "_running")

    def __init__(self, leadership: Leadership, log: RaftLog) -> None:
        self._leadership = leadership
        self._log = log
        self._running: set[TimerKind] = set()

    def request_timers(self) -> tuple[Timer, ...]:
        """Return a timer for each kind of deferred message that has none running."""
        leadership, log = self._leadership, self._log
        timers: tuple[Timer, ...] = ()
        if leadership.eager_commit_index < log.commit_index:
            timers += self._request("commit", COMMIT_DELAY_S, log.commit_index)
        if leadership.reads.timed:
            timers += self._request("round", ROUND_DELAY_S, leadership.reads.timed)
        if leadership.loop_delay_s and leadership.overdue_index < log.last_index:
            timers += self._request("append", APPEND_DELAY_FACTOR * leadership.loop_delay_s, log.last_index)
        return timers

    def _request(self, kind: TimerKind, delay_s: float, position: int) -> tuple[Timer, ...]:
        if kind in self._running:
            return ()
        self._running.add(kind)
        return (Timer(delay_s, kind, self._leadership.term, position),)

    def timer_fired(self, timer: Timer) -> None:
        """Send the messages deferred since `timer` was requested."""
        leadership = self._leadership
        self._running.discard(timer.kind)
        match timer.kind:
            case "round":
                if not leadership.reads.timed:
                    return  # the round was confirmed in time, and no newer round is pending
                if leadership.reads.timed == timer.position:
                    leadership.round_overdue()
            case "commit":
                # Announce the commit index unless it has advanced, in which case an append has carried it.
                if self._log.commit_index == timer.position:
                    leadership.announce_commits(timer.position)
            case "append":
                leadership.overdue_index = timer.position
        leadership.has_changed = True  # the next Ready sends it, or requests another timer
