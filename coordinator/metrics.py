"""The coordinator's metrics since this member started.

Each member counts the transactions that it has started or finished, and its own calls. A monitoring system
sums them over the members.
"""

from bisect import bisect_left
from collections import Counter
from typing import Final

from coordinator.transaction import Result, Status, Transaction

BOUNDS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 600, 3600)
"""Most transactions take milliseconds, but those that wait for a participant can take hours."""
FINAL: Final = tuple(status for status in Status if status.is_final)


class Histogram:
    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """The count of each bucket of `BOUNDS_S`, not cumulative. The last is the overflow bucket."""
        self.total_s = 0.0

    def add(self, time_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, time_s)] += 1
        self.total_s += time_s


class Metrics:
    """Counters of transactions and calls, and transaction durations by final status."""

    def __init__(self) -> None:
        self.begun: Counter[str] = Counter()
        """Transactions by model."""
        self.ended: Counter[tuple[str, Status]] = Counter()
        """Transactions by model and final status."""
        self.times = {status: Histogram() for status in FINAL}
        self.calls: Counter[Result] = Counter()

    def end(self, transaction: Transaction) -> None:
        """Count a transaction that this member has brought to its final status."""
        self.ended[transaction.model, transaction.status] += 1
        took_ms = transaction.finished_unix_ms - transaction.created_unix_ms
        self.times[transaction.status].add(took_ms / 1000)
