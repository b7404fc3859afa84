"""Urgent proposals overtake the queue, and wait neither for the window nor for the order of the calls."""

from __future__ import annotations

from collections.abc import Mapping

from raft.runtime.proposals.pending import Proposal


class UrgentProposals:
    def __init__(self, proposals: Mapping[int, Proposal]) -> None:
        self._proposals = proposals
        self.sequences: set[int] = set()
        """The pending urgent proposals, and some that have ended."""

    def add(self, sequence: int) -> None:
        self._forget_ended()
        self.sequences.add(sequence)

    def move_to_front(self, queue: list[int]) -> int:
        """Move the urgent proposals in `queue` to its front, and return their size."""
        self._forget_ended()
        urgent = self.sequences
        if all(self._proposals[sequence].batch is not None for sequence in urgent):
            return 0
        queue.sort(key=urgent.__contains__, reverse=True)
        return sum(len(self._proposals[sequence].payload) for sequence in urgent.intersection(queue))

    def split(self, queue: list[int]) -> tuple[list[int], list[int]]:
        """Return the urgent proposals of `queue`, and the others."""
        urgent = self.sequences
        return sorted(urgent.intersection(queue)), [sequence for sequence in queue if sequence not in urgent]

    def _forget_ended(self) -> None:
        self.sequences = {sequence for sequence in self.sequences if sequence in self._proposals}
