"""Notices when the event loop hangs.

If the log's disk hangs, the node itself notices, on the event loop (raft.runtime.log_stalls). But the
loop's own thread also reads and writes LevelDB, and reads old entries of the log. If such a call does not
return, this member neither leads nor follows, and reacts to no signal. The other members elect a leader,
since its heartbeats stop. Here a thread sees that the loop makes no progress, and ends the process.

The thread counts its own wake-ups rather than seconds, as the node counts ticks: a pause of the whole
process does not count. Neither does the time in which the loop waits for a busy CPU. On an overloaded
machine, the second that a start needs can take a minute, while this thread hardly waits.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Final

POLL_INTERVAL_S: Final = 1.0


class LoopWatchdog:
    """A thread that watches the event loop. Call `start` on the loop."""

    def __init__(
        self, limit_s: float, ended: Callable[[float], None], *, interval_s: float = POLL_INTERVAL_S
    ) -> None:
        """The thread calls `ended` once, if the loop has made no progress for `limit_s`."""
        self._limit_s = limit_s
        self._ended = ended
        self._interval_s = interval_s
        self._rounds = 0
        self._loop_thread = 0
        self._stopped = threading.Event()

    def start(self) -> None:
        self._loop_thread = threading.get_native_id()
        self._count_round(asyncio.get_running_loop())
        threading.Thread(target=self._run, name="quorumlog loop watch", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _count_round(self, loop: asyncio.AbstractEventLoop) -> None:
        self._rounds += 1
        if not self._stopped.is_set():
            loop.call_later(self._interval_s / 2, self._count_round, loop)

    def _run(self) -> None:
        seen, stalled_s, queued_before_s = -1, 0.0, 0.0
        while not self._stopped.wait(self._interval_s):
            queued_s = queued_for_cpu_s(self._loop_thread)
            if self._rounds != seen:
                seen, stalled_s, queued_before_s = self._rounds, 0.0, queued_s
                continue
            stalled_s += self._interval_s
            if stalled_s - (queued_s - queued_before_s) >= self._limit_s:
                self._ended(stalled_s)
                return


def queued_for_cpu_s(thread: int) -> float:
    """Return how long a thread of this process was ready to run, but waited for a CPU. 0 if the kernel does
    not count that."""
    try:
        with open(f"/proc/self/task/{thread}/schedstat", encoding="ascii") as counters:
            return int(counters.read().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0
