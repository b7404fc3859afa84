"""The history of a log's terms, which detects divergent logs even after they were compacted.

A leader begins its term with an entry that contains the id of its run. All entries of that term form one
sequence, written by one process. So two logs are equal up to an index if the last term that began before it
is the same in both. This stays true when a majority has forgotten a term and reuses its number, since each
run has a different id. (A machine that was restored from a memory image continues under the same id. Nothing
in the log shows that.)

The history is not updated on each append, since the log has its own terms. Terms are recorded only when
compaction is about to drop them (raft/storage/past_terms.py).
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, NamedTuple

from raft.core.types import LogIndex, LogReader, Term, entry_checksum

TERMS_MAX: Final = 2048
"""The number of terms kept. They are sent in the snapshot header."""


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
        cursor = self.last_index + 1
        if cursor <= index and cursor < log.first_index:
            cursor = log.first_index
            starts = []  # there may have been other terms in between
        while cursor <= index:
            if log.term(cursor) != log.term(cursor - 1):
                entry = log.entries(cursor, cursor + 1, 1)[0]
                starts.append(TermStart(cursor, entry.term, entry_checksum(entry)))
            cursor += bisect_right(range(cursor, index + 1), log.term(cursor), key=log.term)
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
