"""The record of which commands failed: for them, `apply` raised an exception or returned one.

It belongs to the state, and travels with it in images and snapshots. Members in the same state have the same
failures. If two records differ, only the first difference counts, since later ones may be its consequences.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

from raft.core.types import LogIndex

FAILURES_KEPT_MAX: Final = 4096
"""Older failures are only counted. This bounds a report to other members to some tens of kilobytes."""


class Difference(NamedTuple):
    """A command that failed at one member, and succeeded at the other."""

    at_index: LogIndex
    failed_here: bool
    is_exact: bool = True
    """If not, the command is at this index or before it."""


@dataclass(slots=True)
class Failures:
    origin: LogIndex = 0
    """The record starts after this index. It is not 0 if the state comes from a release without records."""
    listed_after: LogIndex = 0
    unlisted_count: int = 0
    """The number of failures after `origin`, up to `listed_after`."""
    indexes: list[LogIndex] = field(default_factory=list)
    """The failures after `listed_after`, in ascending order."""

    @property
    def last_index(self) -> LogIndex:
        return self.indexes[-1] if self.indexes else 0

    def add(self, index: LogIndex) -> None:
        self.indexes.append(index)
        if len(self.indexes) > FAILURES_KEPT_MAX:
            self.listed_after = self.indexes.pop(0)
            self.unlisted_count += 1

    def first_difference(self, other: Failures, through: LogIndex) -> Difference | None:
        """Compare with another member's record, up to an index that both members have applied."""
        after = max(self.listed_after, other.listed_after)
        if through < after:
            return None
        if self.origin == other.origin and (excess := self._count(after) - other._count(after)):
            return Difference(after, failed_here=excess > 0, is_exact=False)
        own, others = self._between(after, through), other._between(after, through)
        if own == others:
            return None
        index = min(set(own) ^ set(others))
        return Difference(index, failed_here=index in own)

    def _count(self, through: LogIndex) -> int:
        return self.unlisted_count + bisect_right(self.indexes, through)

    def _between(self, after: LogIndex, through: LogIndex) -> list[LogIndex]:
        return self.indexes[bisect_right(self.indexes, after) : bisect_right(self.indexes, through)]

    def encode(self) -> list[int]:
        """Return the record as numbers. Indexes are delta-encoded."""
        gaps = [later - earlier for earlier, later in pairwise([self.listed_after, *self.indexes])]
        return [self.origin, self.unlisted_count, self.listed_after, *gaps]

    @classmethod
    def decode(cls, numbers: Any) -> Failures:
        """Raises ValueError."""
        origin, unlisted_count, *gaps = numbers
        listed_after, *indexes = accumulate(gaps)
        return cls(origin, listed_after, unlisted_count, indexes)
