"""The history of a log's terms, which detects divergent logs even after they were compacted.

The first entry of each term contains the leader's run id, a random number chosen at process start. All
entries of the term are written in sequence by that process. Two logs are therefore equal up to an index if
the last term that began before that index has the same first entry in both. This holds even if a majority
loses data and reuses a term number, because the run ids differ. (The exception is a machine restored from a
memory image, which keeps its run id. That cannot be detected from the log.)

The history is not updated on each append, since the log has its own terms. Terms are recorded only when
compaction is about to drop them (raft/storage/past_terms.py).
"""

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
    """The result of `entry_checksum` for this entry."""


class TermHistory(NamedTuple):
    """The first entries of a contiguous range of a log's terms, in order."""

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
