"""Schedules the rounds in which all members hash their states.

The leader picks an index that no member has passed yet. Each member applies the log up to that index, hashes
its state in steps between event loop turns, and then resumes. The previous digest is reused if no command has
been applied since.
"""

from collections.abc import Callable
from typing import Any, Final

from raft.core.types import LogIndex
from raft.replicas.replica import Replica, Steps
from raft.runtime.applier import Applier

INTERVAL_PERIODS_MIN: Final = 3
"""The shortest interval between rounds, in election timeouts."""

INTERVAL_FACTOR: Final = 100
"""The interval between rounds as a multiple of their duration, since commands wait during a round."""
URGENT_INTERVAL_FACTOR: Final = 10
"""The same multiple, used while a member's calls are blocked on a comparison."""

TURN_S_MAX: Final = 0.005
"""How long to hash before yielding to the event loop."""


class DigestRounds:
    """Decides when the next round starts, and computes this member's digest incrementally."""

    def __init__(
        self, replica: Replica[Any], applier: Applier, clock: Callable[[], float], period_s: float
    ) -> None:
        self._replica = replica
        self._applier = applier
        self._clock = clock
        self._period_s = period_s
        self.last: tuple[LogIndex, str] = (0, "")
        """The index and the digest of the latest round. The digest is empty if the state could not be
        hashed."""
        self._requested_index: LogIndex = 0
        self._steps: Steps[str] | None = None
        self._spent_s = self._duration_s = 0.0
        self._last_round_s = clock()
        self.is_urgent = False
        """Set this at the leader to begin the next round as soon as possible."""

    def is_due(self, suspect_index: LogIndex) -> bool:
        """Whether the leader should begin a round. `suspect_index` is the highest index at which some member
        needs a comparison before it can serve."""
        if self._steps is not None:
            return False
        factor = URGENT_INTERVAL_FACTOR if suspect_index or self.is_urgent else INTERVAL_FACTOR
        periods = 0 if suspect_index > self._requested_index or self.is_urgent else INTERVAL_PERIODS_MIN
        return self._clock() - self._last_round_s >= max(factor * self._duration_s, periods * self._period_s)

    def request(self, index: LogIndex) -> None:
        """Schedule a digest at `index`, unless the state is already past it. The result goes to `last`."""
        self._last_round_s, self.is_urgent = self._clock(), False
        if self._steps is None and index >= self._replica.applied_index:
            self._applier.stop_index = self._requested_index = index

    def reset(self) -> None:
        """Discard the digest after the state has been replaced."""
        self._requested_index = 0
        self._finish_round("")

    @property
    def has_work(self) -> bool:
        return self._applier.stop_index == self._replica.applied_index

    def work(self) -> None:
        """Hash a part of the state."""
        if self._steps is None:
            self._steps, self._spent_s = self._replica.digest_steps(), 0.0
        begin_s = self._clock()
        try:
            while self._clock() - begin_s < TURN_S_MAX:
                next(self._steps)
        except StopIteration as done:
            # Skip rounds that took a single turn, in which the state was small or unchanged.
            if self._spent_s:
                self._duration_s = self._spent_s
            self._finish_round(done.value)
        self._spent_s += self._clock() - begin_s

    def _finish_round(self, digest: str) -> None:
        self.last = (self._requested_index, digest)
        self._steps = self._applier.stop_index = None
        self._last_round_s = self._clock()
