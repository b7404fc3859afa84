"""Ensures that successful proposals are applied in call order, except for urgent proposals.

A leader appends in arrival order, so only a retry can reorder proposals. Therefore:

* No proposal is passed to the core while an earlier one is waiting to be retried, or may have been lost.
* A retry waits while later proposals are in flight. It fails with Overtaken if one of them is applied, or if
  a live leader leaves them unanswered for too long.
* After a retry is sent to a leader that is transferring leadership, nothing more is sent until it responds.
  If the transfer fails, that leader could otherwise reject the retry but accept later proposals.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Final

from raft.core.types import Term
from raft.runtime.proposals.pending import Batch, Proposal, UrgentProposals

ORDER_WAIT_TIMEOUTS: Final = 2
"""How many election timeouts the queue waits for proposals that may have been lost silently. A follower
detects a dead leader within this time."""


class CallOrder:
    """Holds back proposals that could be applied out of order. In its methods, `queue` is the list of
    proposals that wait to be offered to the core. `leader_term` returns 0 if no leader is known."""

    def __init__(
        self,
        proposals: Mapping[int, Proposal],
        in_flight: dict[Batch, None],
        urgent: UrgentProposals,
        leader_term: Callable[[], Term],
        election_timeout_ticks: int,
    ) -> None:
        self._proposals = proposals
        self._in_flight = in_flight
        self._urgent = urgent
        self._leader_term = leader_term
        self._last_offered = 0
        self._overtaken_below = 0
        """Proposals with a lower sequence number can no longer be retried in order."""
        self.handover_term: Term = 0
        """The last term whose leader rejected a batch because of a leadership transfer."""
        self._probe: Batch | None = None
        """The latest retry sent to that leader."""
        self._wait_ticks = 0
        self._wait_ticks_max = ORDER_WAIT_TIMEOUTS * election_timeout_ticks

    def must_wait(self, queue: Sequence[int]) -> bool:
        """Whether offering `queue` now could apply its proposals out of order."""
        return self._probe in self._in_flight or self._awaits_new_term() or self._is_retry_blocked(queue)

    def overtaken(self, queue: Sequence[int]) -> list[int]:
        """Return the retries at the front of `queue` that can no longer be applied in order."""
        front = takewhile(lambda sequence: not self._needs_order(sequence), queue)
        return [sequence for sequence in front if sequence not in self._urgent.sequences]

    def offered(self, batch: Batch) -> None:
        """Record that the core has accepted `batch`."""
        if batch.term == self.handover_term and min(batch.sequences) <= self._last_offered:
            self._probe, self._wait_ticks = batch, 0
        self._last_offered = max(self._last_offered, batch.sequences[-1])

    def applied(self, sequence: int) -> None:
        if sequence > self._overtaken_below and sequence not in self._urgent.sequences:
            self._overtaken_below = sequence

    def tick(self, queue: Sequence[int]) -> None:
        """Stop waiting for proposals that a live leader leaves unanswered."""
        is_blocked = self._is_retry_blocked(queue)
        is_waiting = (is_blocked or self._probe in self._in_flight) and not self._awaits_new_term()
        self._wait_ticks = self._wait_ticks + 1 if is_waiting else 0
        if self._wait_ticks > self._wait_ticks_max:
            self._probe = None
            if is_blocked:
                self._overtaken_below = self._last_offered

    def _awaits_new_term(self) -> bool:
        """Whether proposals sent to a former leader are still in flight. Their outcome becomes known when the
        next leader's first entry is applied."""
        return bool(self._in_flight) and next(iter(self._in_flight)).term != self._leader_term()

    def _is_retry_blocked(self, queue: Sequence[int]) -> bool:
        """Whether a proposal in `queue` is older than one in flight."""
        first = next(filter(self._needs_order, queue), self._last_offered)
        return first < self._last_offered and any(
            sequence > first and self._needs_order(sequence)
            for batch in reversed(self._in_flight)
            for sequence in batch.sequences
        )

    def _needs_order(self, sequence: int) -> bool:
        return (
            sequence >= self._overtaken_below
            and sequence in self._proposals
            and sequence not in self._urgent.sequences
        )
