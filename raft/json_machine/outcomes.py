"""The outcomes of commands. A command has failed if `apply` raised an exception or returned one.

Only failures are recorded. The record belongs to the state, and travels with it in images and snapshots. If
two records differ, only the first difference counts, since later ones may be its consequences.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from raft.core.types import LogIndex

FAILURES_KEPT_MAX: Final = 4096
"""Older failures are only counted. This bounds a report to other members to some tens of kilobytes."""


class Match(NamedTuple):
    """The result of comparing two records. Both fields are 0 if they cover no common range."""

    same_index: LogIndex
    """The outcomes are the same up to this index."""
    different_index: LogIndex = 0
    """The first command with different outcomes, or 0. If that is no longer listed, a later index."""


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The outcomes of all commands up to `last_index`."""

    last_index: LogIndex = 0
    origin: LogIndex = 0
    """The record starts after this index. It is not 0 if the state comes from a release without records."""
    listed_after: LogIndex = 0
    unlisted_count: int = 0
    """The number of failures after `origin`, up to `listed_after`."""
    failures: tuple[LogIndex, ...] = ()
    """The failures after `listed_after`, in ascending order."""

    def covers(self, index: LogIndex) -> bool:
        """Whether the record says what became of the command at `index`."""
        return self.listed_after < index <= self.last_index

    def has_failed(self, index: LogIndex) -> bool:
        position = bisect_right(self.failures, index)
        return position > 0 and self.failures[position - 1] == index

    def compare(self, other: Outcomes) -> Match:
        after, through = max(self.listed_after, other.listed_after), min(self.last_index, other.last_index)
        if through < after:
            return Match(0)
        if self.origin == other.origin and self.failure_count(after) != other.failure_count(after):
            return Match(0, after)
        own, others = self._between(after, through), other._between(after, through)
        if own == others:
            return Match(through)
        index = min(set(own) ^ set(others))
        return Match(index - 1, index)

    def failure_count(self, through: LogIndex) -> int:
        return self.unlisted_count + bisect_right(self.failures, through)

    def _between(self, after: LogIndex, through: LogIndex) -> tuple[LogIndex, ...]:
        return self.failures[bisect_right(self.failures, after) : bisect_right(self.failures, through)]

    def through(self, index: LogIndex) -> Outcomes:
        """Return the record without the commands after `index`."""
        if index >= self.last_index:
            return self
        return Outcomes(index, self.origin, self.listed_after, self.unlisted_count, self._between(0, index))

    def after(self, index: LogIndex) -> Outcomes:
        """Return the record with the failures up to `index` only counted, which makes it shorter."""
        index = min(index, self.last_index)
        if index <= self.listed_after:
            return self
        listed = self._between(index, self.last_index)
        return Outcomes(self.last_index, self.origin, index, self.failure_count(index), listed)

    def followed_by(self, failures: Sequence[LogIndex], last_index: LogIndex) -> Outcomes:
        """Return the record with the commands up to `last_index` added, of which `failures` have failed."""
        listed = self.failures + tuple(failures)
        longer = Outcomes(last_index, self.origin, self.listed_after, self.unlisted_count, listed)
        return longer.after(listed[-FAILURES_KEPT_MAX - 1]) if len(listed) > FAILURES_KEPT_MAX else longer

    def continued_by(self, other: Outcomes) -> Outcomes:
        """Return the record with the later outcomes of `other` added, or `other` if there is a gap."""
        if other.last_index <= self.last_index or other.last_index < other.listed_after:
            return self
        if self.last_index < max(self.listed_after, other.listed_after):
            return other
        return self.followed_by(other._between(self.last_index, other.last_index), other.last_index)

    def encode(self) -> tuple[int, ...]:
        """Return all but `last_index` as numbers. Indexes are delta-encoded."""
        gaps = [later - earlier for earlier, later in pairwise([self.listed_after, *self.failures])]
        return (self.origin, self.unlisted_count, self.listed_after, *gaps)

    @classmethod
    def decode(cls, numbers: Sequence[int], last_index: LogIndex | None = None) -> Outcomes:
        """Without `last_index`, the record ends with its last failure. Raises ValueError."""
        origin, unlisted_count, listed_after, *gaps = numbers
        indexes = tuple(accumulate(gaps, initial=listed_after))
        whole = cls(max(indexes[-1], last_index or 0), origin, listed_after, unlisted_count, indexes[1:])
        return whole if last_index is None else whole.through(last_index)
