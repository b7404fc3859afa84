"""The history of a log's terms, which detects divergent logs even after they were compacted.

A leader begins its term with an entry that contains the id of its run. All entries of that term form one
sequence, written by one process. So two logs are equal up to an index if the last term that began before it
is the same in both. This stays true when a majority has forgotten a term and uses its number again, since
another run has another id. (A machine that was restored with its memory goes on under the same id. Nothing in
the log shows that.)

This is not kept up to date with the log, which knows its own terms. Only the terms that compaction is about
to drop are noted (raft/storage/past_terms.py).
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, NamedTuple

from raft.core.types import LogIndex, LogReader, Term, entry_checksum

TERMS_MAX: Final = 2048
"""Terms remembered. They travel in the header of a snapshot."""


class TermStart(NamedTuple):
    """The first entry of a term."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: Term
    checksum: int
    """`entry_checksum`."""


class TermHistory(NamedTuple):
    """The known terms of a log, in order. After the first of them, none is missing."""

    last_index: LogIndex = 0
    """The history ends here: later terms are unknown."""
    starts: tuple[TermStart, ...] = ()

    def through(self, index: LogIndex, log: LogReader) -> TermHistory:
        """Return the history up to `index`. Terms that are not known here are read from `log`, as far as it
        reaches back."""
        starts = [start for start in self.starts if start.index <= index]
        at = self.last_index + 1
        if at <= index and at < log.first_index:
            at = log.first_index
            starts = []  # there may have been other terms in between
        while at <= index:
            if log.term(at) != log.term(at - 1):
                entry = log.entries(at, at + 1, 1)[0]
                starts.append(TermStart(at, entry.term, entry_checksum(entry)))
            at += bisect_right(range(at, index + 1), log.term(at), key=log.term)
        return TermHistory(index, tuple(starts[-TERMS_MAX:]))

    def first_difference(self, other: TermHistory) -> LogIndex:
        """Return the first index at which the two logs are known to differ, up to the end of the shorter
        history; 0 if there is none."""
        if not self.starts or not other.starts:
            return 0
        known = range(
            max(self.starts[0].index, other.starts[0].index), min(self.last_index, other.last_index) + 1
        )
        different = set(self.starts) ^ set(other.starts)
        return min((start.index for start in different if start.index in known), default=0)


NO_TERMS: Final = TermHistory()
"""Nothing is known."""
