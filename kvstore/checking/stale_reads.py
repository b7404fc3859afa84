"""Finds the serializable reads that were stale. They violate nothing, so the checkers let them pass."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate

from kvstore.checking.history import Effects, Kv, Operation, apply, may_be_stale, update


def stale_reads(operations: Sequence[Operation], others: Mapping[int, Effects]) -> list[Operation]:
    """Return the reads that would have had another result at a revision that was answered before they began.

    The history must have passed `check_revisions`. `others` has the changes that none of its responses shows.
    """
    known = sorted(
        (each for each in operations if each.outcome == "ok"), key=lambda each: each.return_ns or 0
    )
    returns = [each.return_ns or 0 for each in known]
    newest = [0, *accumulate((each.revision for each in known), max)]
    behind: dict[int, list[Operation]] = defaultdict(list)
    for read in known:
        if may_be_stale(read.request) and read.revision < (due := newest[bisect_left(returns, read.call_ns)]):
            behind[due].append(read)
    writes = {each.revision: each.request for each in known if each.is_applied_write}
    state: dict[bytes, Kv] = {}
    stale = []
    for revision in range(1, max(behind, default=0) + 1):
        update(
            state,
            apply(state, writes[revision], revision)[1] if revision in writes else others.get(revision, {}),
        )
        stale += [read for read in behind[revision] if apply(state, read.request, revision)[0] != read.result]
    return stale
