"""Flow control for proposals: how many bytes one member may have in flight, and which ones to shed.

A proposal that has entered the log cannot be taken back. Without a limit, a burst on a thin link would fill
the log with proposals that time out before they are committed, and the link would carry nothing else. So
proposals wait outside the log, where they can still be refused, and the window admits about as much as the
cluster commits in one *period*, an election timeout:

    window = `bytes_min` + the bytes that were applied during the last period

It doubles with each round trip while the cluster keeps up, like the slow start of TCP. It is full only if a
proposal takes about a period or longer. Then the rate at which it drains tells how long the queue will take.

A forwarded batch may be lost without notice. It leaves the window when a later one is applied. So that there
is a later one, a full window that does not drain admits a single proposal now and then.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raft.core.errors import Overloaded
from raft.runtime.proposals.pending import Batch, Proposal

MEASURED_PERIODS: Final = 4
"""The drain rate is an average over at most this many periods."""

SHED_INTERVAL_S: Final = 0.2
"""How often the proposals that wait for the window are compared with their deadlines."""
SHED_MARGIN: Final = 1.25
"""A proposal is refused unless it has this many times its estimated duration left. One that times out in the
log has used the link for nothing."""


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
        """The same since the window has been full and draining."""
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
        """Grow by a batch that was applied. The batches before it are no longer in flight either."""
        while batch in self._in_flight:
            self.remove(next(iter(self._in_flight)))
        self._applied[-1] += batch.size
        self._size_bytes += batch.size
        self._stuck_ticks, self._probe_ticks = 0, self._period_ticks

    def remove(self, batch: Batch) -> None:
        """Stop counting a batch, if it is still counted."""
        if batch in self._in_flight:
            del self._in_flight[batch]
            self.in_flight_bytes -= batch.size

    def tick(self, *, has_queue: bool) -> None:
        """Advance by one tick. `has_queue` says whether proposals wait for room in the window."""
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
        """Measure anew, from the next batch that is applied. A pause says nothing about the link."""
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
            yield sequence, Overloaded(f"{reason}, which the timeout does not allow")
