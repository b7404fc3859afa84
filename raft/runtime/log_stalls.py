"""Detects a hung disk. (A hung event loop is detected by `quorumlog_server.member.process`.)

    healthy --one job takes `stall_ticks`--> stalled --it returns--> healthy
                                                |
                                                '--the same job takes `exit_ticks`--> the node stops

A job is a log write, or one step of a state flush that blocks committed entries. Only the state machine can
distinguish a slow flush from a hung one, so flushes count only if it reports their progress
(`blocking_flush_progress` in state_machine.py). Other delays in applying are not stalls.

A leader with a hung disk keeps sending heartbeats, so it would never be replaced (etcd #15247, known bug 31).
The detector notifies the core after an election timeout, and the core transfers leadership. After a longer
limit the process exits, because a dead process is easier to detect than a slow one (CockroachDB exits after
20 s).

Job duration is counted in ticks, not seconds. After a process pause (SIGSTOP, a stalled loop) only a few
ticks are delivered, and a job that completed meanwhile is reported before more arrive. A long queue of quick
jobs indicates a slow disk, not a stall.

The detector has no persistent state. Whether the stuck job wrote its data is unknown: see LogStalled.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from raft.core.errors import StorageError
from raft.runtime.stats import NodeStats

logger = logging.getLogger(__name__)

FLUSH_STALL_FACTOR = 5
"""A flush step may take this many times `stall_ticks`, since it can include several multi-megabyte syncs. The
limit is capped at half of `exit_ticks`, to leave time for a leadership transfer."""


class LogStalled(StorageError):
    """A log or state write did not return within the limit. The process must exit: the writing thread is
    stuck in the kernel and may still write, so the files are unsafe to reuse until then."""

    _part = "log"

    def __init__(self, path: str, stalled_s: float) -> None:
        super().__init__(
            f"a write of the {self._part} in {path} has not returned for {stalled_s:.3g} s: the disk is "
            "hung. Its contents are unknown, so this node must stop; unacknowledged writes may or may not "
            "have been applied. What to do: repair the disk, then start the node again"
        )


class _StateStalled(LogStalled):
    _part = "state"


@dataclass(slots=True)
class _JobTimer:
    """Counts the ticks since the current job began."""

    error: type[LogStalled]
    job: object = None
    ticks: int = 0

    def tick(self, ticks: int, job: object) -> None:
        self.ticks = self.ticks + ticks if job is not None and job == self.job else 0
        self.job = job


class StallDetector:
    """Times the current disk jobs. Owned by the driver, and used only on the event loop's thread. `path`
    appears in error messages. `stall_changed(is_stalled)` is called when a stall begins or ends. `failed` is
    called once, with LogStalled."""

    def __init__(
        self,
        *,
        path: str,
        tick_s: float,
        stall_ticks: int,
        exit_ticks: int,
        stats: NodeStats,
        stall_changed: Callable[[bool], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._path = path
        self._tick_s = tick_s
        self._stall_ticks = stall_ticks
        self._exit_ticks = exit_ticks
        self._stats = stats
        self._stall_changed = stall_changed
        self._failed = failed
        self._log, self._state = _JobTimer(LogStalled), _JobTimer(_StateStalled)
        self.is_stalled = False

    def tick(self, ticks: int, job: int, flush_progress: object = None) -> None:
        """Advance by `ticks`. `job` is the number of the running log job, or 0. For `flush_progress`, see
        `Applier.blocking_flush_progress`."""
        before = max(self._log.ticks, self._state.ticks)
        self._log.tick(ticks, job or None)
        self._state.tick(ticks, flush_progress)
        oldest = self._log if self._log.ticks >= self._state.ticks else self._state
        stalled_s = oldest.ticks * self._tick_s
        flush_ticks_max = min(FLUSH_STALL_FACTOR * self._stall_ticks, self._exit_ticks // 2)
        is_stalled = self._log.ticks >= self._stall_ticks or self._state.ticks >= flush_ticks_max
        if before < self._exit_ticks <= oldest.ticks:
            self._failed(oldest.error(self._path, stalled_s))
        elif self.is_stalled and not is_stalled:
            logger.info("the disk is responding again after %.3g s", before * self._tick_s)
            self.is_stalled = False
            self._stall_changed(False)
        elif is_stalled and not self.is_stalled:
            self.is_stalled = True
            self._stats.log_stalls += 1
            logger.warning(
                "a write of the %s in %s has not returned for %.3g s: the disk is hung. This member will "
                "transfer leadership if it is the leader, and stop after %.3g s",
                oldest.error._part,
                self._path,
                stalled_s,
                self._exit_ticks * self._tick_s,
            )
            self._stall_changed(True)
