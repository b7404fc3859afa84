"""The coordinator's own clock. It is the same on all nodes, and stops when the cluster does not work.

Timeouts and pauses need a time on which all nodes agree. Wall clocks jump and differ, and after an outage
of the whole cluster every transaction would time out at once. So the executor writes its time to the store
every second while there is work. Every node continues from the last value that it saw, but for a few
seconds only. The clock stops when there is no majority or no work.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

ALONE_MS_MAX: Final = 5_000
"""How far the clock continues without a new value from the store. Some renewals may be late."""


class Clock:
    """Milliseconds of work since the first transaction. The clock never goes back."""

    def __init__(self, monotonic_s: Callable[[], float]) -> None:
        self._monotonic_s = monotonic_s
        self.told = 0
        """The last value from the store. The clocks of nodes differ a little, but no node that has seen
        what this node writes now shows less."""
        self._last = 0
        self._seen_s = monotonic_s()

    def now(self) -> int:
        silence_ms = int((self._monotonic_s() - self._seen_s) * 1000)  # in place: a saga asks eight times
        return self._last + (silence_ms if silence_ms < ALONE_MS_MAX else ALONE_MS_MAX)

    def silence_ms(self) -> int:
        """Return the time since the last value from the store."""
        return int((self._monotonic_s() - self._seen_s) * 1000)

    def observe(self, value: int, age_ms: int = 0) -> None:
        """Continue from a value that was written to the store `age_ms` ago, as the other nodes have done."""
        before = self.now()
        self.told = self._last = value
        self._seen_s = self._monotonic_s() - max(age_ms, 0) / 1000
        self._last += max(before - self.now(), 0)
