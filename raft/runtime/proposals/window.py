"""Flow control for proposals: how many bytes one member may have in flight, and which ones to shed.

A proposal cannot be withdrawn once it is in the log. Without a limit, a burst on a low-bandwidth link would
fill the log with proposals that time out before they commit, and starve all other traffic. Proposals
therefore wait outside the log, where they can still be rejected, and the window admits about as much as the
cluster commits in one *period* (an election timeout):

    window = `bytes_min` + the bytes that were applied during the last period

Like TCP slow start, the window doubles every round trip while the cluster keeps up. It fills only if a
proposal takes about a period or longer. Its drain rate then predicts the queueing delay.

A forwarded batch may be lost silently, and then leaves the window only when a later batch is applied. To
ensure that a later batch exists, a stuck window occasionally admits a single proposal as a probe.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raft.core.errors import Overloaded
from raft.runtime.proposals.pending import Batch, Proposal

MEASURED_PERIODS: Final = 4
"""The drain rate is an average over at most this many periods."""

SHED_INTERVAL_S: Final = 0.2
"""How often proposals queued behind the window are checked against their deadlines."""
SHED_MARGIN: Final = 1.25
"""A proposal is shed unless its remaining time is at least this multiple of its estimated duration. A
proposal that times out in the log has wasted bandwidth."""


class ProposalWindow:
    """The flow-control window of one member's proposals."""

    def __init__(self, bytes_min: int, period_ticks: int) -> None:
        self._period_ticks = period_ticks
        self._size_bytes = bytes_min
        self.in_flight_bytes = 0
        self._in_flight: dict[Batch, None] = {}
        """In the order of admission."""
        self._applied = deque([0] * period_ticks)
        """The bytes applied in each tick of the last period."""
        self._drained: deque[int] = deque(maxlen=MEASURED_PERIODS * period_ticks)
        """The bytes applied in each tick since the full window began to drain."""
        self._is_draining = False
        self._stuck_ticks = 0
        self._probe_ticks = period_ticks

    @property
    def free_bytes(self) -> int:
        """While this is positive, another proposal is admitted, whatever its size."""
        is_stuck = self._stuck_ticks >= self._probe_ticks
        return 1 if is_stuck else self._size_bytes - self.in_flight_bytes

    @property
    def bytes_per_tick(self) -> float:
        """The rate at which the full window drains; 0 if that is not known yet."""
        drained = self._drained
        return sum(drained) / len(drained) if len(drained) >= self._period_ticks else 0.0

    def admit(self, batch: Batch) -> None:
        if self._stuck_ticks >= self._probe_ticks:
            self._probe_ticks *= 2
        self._stuck_ticks = 0
        self._in_flight[batch] = None
        self.in_flight_bytes += batch.size

    def applied(self, batch: Batch) -> None:
        """Grow the window by an applied batch, and stop counting it and all earlier batches."""
        while batch in self._in_flight:
            self.remove(next(iter(self._in_flight)))
        self._applied[-1] += batch.size
        self._size_bytes += batch.size
        self._stuck_ticks, self._probe_ticks = 0, self._period_ticks

    def remove(self, batch: Batch) -> None:
        if batch in self._in_flight:
            del self._in_flight[batch]
            self.in_flight_bytes -= batch.size

    def tick(self, *, has_queue: bool) -> None:
        """Advance one tick. `has_queue` is whether proposals are queued behind the window."""
        applied_bytes = self._applied[-1]
        self._applied.append(0)
        self._size_bytes -= self._applied.popleft()
        if not has_queue:
            self._stuck_ticks = 0
            self.forget_rate()
            return
        self._stuck_ticks += 1
        if self._is_draining:
            self._drained.append(applied_bytes)
        self._is_draining = self._is_draining or applied_bytes > 0

    def forget_rate(self) -> None:
        """Restart the rate measurement at the next applied batch. A pause does not reflect link speed."""
        self._is_draining = False
        self._drained.clear()


def overdue_proposals(
    queue: Iterable[int],
    proposals: Mapping[int, Proposal],
    ahead_bytes: int,
    bytes_per_s: float,
    now_s: float,
) -> Iterator[tuple[int, Overloaded]]:
    """Load shedding: yield the sequence numbers in `queue` that would miss their deadlines, each with its
    error. `ahead_bytes` is what is in flight already."""
    for sequence in queue:
        proposal = proposals.get(sequence)
        if proposal is None:
            continue
        needed_s = (ahead_bytes + len(proposal.payload)) / bytes_per_s
        if now_s + SHED_MARGIN * needed_s <= proposal.due_s:
            ahead_bytes += len(proposal.payload)
        else:
            reason = f"the queue of proposals would take {needed_s:.1f} s at {bytes_per_s:.0f} bytes/s"
            yield sequence, Overloaded(f"{reason}, which is too long for the timeout")
