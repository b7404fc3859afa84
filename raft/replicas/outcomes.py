"""The outcomes of commands. A command has failed if `apply` raised an exception or returned one.

Only failures are recorded: recent ones are *listed* by index, and older ones are only counted. The record is
part of the state, so checkpoints and snapshots include it. If two records differ, only the first difference
matters, since it may have caused the later ones.
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from raft.core.types import LogIndex

LISTED_FAILURES_MAX: Final = 4096
"""This limit keeps a report to other members within some tens of kilobytes."""

FAILURES_PER_TRIM: Final = 128
"""Failures are trimmed in chunks of this size, because each trim rewrites the file."""


class Match(NamedTuple):
    """The result of comparing two records. Both fields are 0 if they cover no common range."""

    same_index: LogIndex
    """The outcomes are the same up to this index."""
    different_index: LogIndex = 0
    """The first index at which the outcomes differ, or 0. If that failure was trimmed, a later index."""


@dataclass(frozen=True, slots=True)
class Outcomes:
    """The outcomes of all commands up to `last_index`."""

    last_index: LogIndex = 0
    origin: LogIndex = 0
    """The record starts after this index. It is 0 unless the state came from a checkpoint without
    outcomes."""
    listed_after: LogIndex = 0
    unlisted_count: int = 0
    """The number of failures after `origin`, up to `listed_after`."""
    failures: Sequence[LogIndex] = ()
    """The failures after `listed_after`, in ascending order. Records are copied and compared several times
    for each command, so this is stored as an array, which is never modified."""

    def __post_init__(self) -> None:
        if not isinstance(self.failures, array):
            object.__setattr__(self, "failures", array("Q", self.failures))

    def covers(self, index: LogIndex) -> bool:
        """Whether the record includes the outcome of the command at `index`."""
        return self.listed_after < index <= self.last_index

    def has_failed(self, index: LogIndex) -> bool:
        position = bisect_right(self.failures, index)
        return position > 0 and self.failures[position - 1] == index

    def compare(self, other: Outcomes) -> Match:
        after, end_index = max(self.listed_after, other.listed_after), min(self.last_index, other.last_index)
        if end_index < after:
            return Match(0)
        if self.origin == other.origin and self.failure_count(after) != other.failure_count(after):
            return Match(0, after)
        own, others = self._failures_between(after, end_index), other._failures_between(after, end_index)
        if own is others or own == others:
            return Match(end_index)
        index = min(set(own) ^ set(others))
        return Match(index - 1, index)

    def failure_count(self, end_index: LogIndex) -> int:
        return self.unlisted_count + bisect_right(self.failures, end_index)

    def failures_after(self, index: LogIndex) -> int:
        """Return the number of listed failures after `index`."""
        return len(self.failures) - bisect_right(self.failures, index)

    def _failures_between(self, after: LogIndex, end_index: LogIndex) -> Sequence[LogIndex]:
        start, end = bisect_right(self.failures, after), bisect_right(self.failures, end_index)
        return self.failures if end - start == len(self.failures) else self.failures[start:end]

    def extends(self, other: Outcomes) -> bool:
        """Whether the encoding of this record begins with that of `other`."""
        return self._head == other._head and (
            self.failures is other.failures or self.failures[: len(other.failures)] == other.failures
        )

    @property
    def _head(self) -> tuple[int, ...]:
        return self.origin, self.unlisted_count, self.listed_after

    def through(self, index: LogIndex) -> Outcomes:
        """Return the record without the commands after `index`."""
        if index >= self.last_index:
            return self
        return Outcomes(
            index, self.origin, self.listed_after, self.unlisted_count, self._failures_between(0, index)
        )

    def after(self, index: LogIndex) -> Outcomes:
        """Return a shorter record, in which the failures up to `index` are counted but not listed."""
        index = min(index, self.last_index)
        if index <= self.listed_after:
            return self
        listed = self._failures_between(index, self.last_index)
        return Outcomes(self.last_index, self.origin, index, self.failure_count(index), listed)

    def followed_by(self, failures: Sequence[LogIndex], last_index: LogIndex) -> Outcomes:
        """Return the record extended to `last_index`, with the given new `failures`."""
        listed = array("Q", self.failures) + array("Q", failures) if failures else self.failures
        longer = Outcomes(last_index, self.origin, self.listed_after, self.unlisted_count, listed)
        excess = len(listed) - LISTED_FAILURES_MAX
        dropped = excess - excess % FAILURES_PER_TRIM
        return longer.after(listed[dropped - 1]) if dropped > 0 else longer

    def continued_by(self, other: Outcomes) -> Outcomes:
        """Return the record with the later outcomes of `other` added, or `other` if there is a gap."""
        if other.last_index <= self.last_index or other.last_index < other.listed_after:
            return self
        if self.last_index < max(self.listed_after, other.listed_after):
            return other
        if other.extends(self) and other.failure_count(self.last_index) == self.failure_count(
            self.last_index
        ):
            return other  # records that share their array are compared at no cost
        return self.followed_by(other._failures_between(self.last_index, other.last_index), other.last_index)

    def encode(self) -> tuple[int, ...]:
        """Encode every field except `last_index` as integers. Indexes are delta-encoded."""
        return (*self._head, *self.gaps())

    def gaps(self, start: int = 0) -> list[int]:
        """Return each failure's distance from the previous one, beginning at position `start` of the list."""
        previous = self.failures[start - 1] if start else self.listed_after
        return [later - earlier for earlier, later in pairwise([previous, *self.failures[start:]])]

    @classmethod
    def decode(cls, numbers: Sequence[int], last_index: LogIndex | None = None) -> Outcomes:
        """Invert `encode`. `last_index` defaults to the last failure. Raises ValueError."""
        origin, unlisted_count, listed_after, *gaps = numbers
        try:
            indexes = array("Q", accumulate(gaps, initial=listed_after))
        except OverflowError:
            raise ValueError("an index is out of range") from None
        whole = cls(max(indexes[-1], last_index or 0), origin, listed_after, unlisted_count, indexes[1:])
        return whole if last_index is None else whole.through(last_index)
