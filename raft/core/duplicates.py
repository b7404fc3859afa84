"""Detects duplicates of forwarded requests within a leader's term.

A gRPC stream never duplicates messages, but another transport may, and traffic can be replayed (fault matrix
M6). Commands that were appended twice would be applied twice.
"""

from raft.core.messages import ChangeRequest, Propose
from raft.core.types import NodeId

TRACKED_REQUESTS_MAX = 1024
"""The number of request ids remembered per run. Older ids are treated as duplicates."""

TRACKED_RUNS_MAX = 256
"""The number of runs remembered per term, across all members. Each restart of a member begins a run."""


class SeenRequests:
    """The request ids of one run: all up to `_floor`, and those in `_above`."""

    __slots__ = ("_above", "_floor")

    def __init__(self) -> None:
        self._floor = 0
        self._above: set[int] = set()

    def add(self, request_id: int) -> bool:
        """Record `request_id`; return whether it is new."""
        if request_id <= self._floor or request_id in self._above:
            return False
        self._above.add(request_id)
        if len(self._above) > TRACKED_REQUESTS_MAX:
            kept = sorted(self._above)[TRACKED_REQUESTS_MAX // 2 :]
            self._floor = kept[0] - 1
            self._above = set(kept)
        return True


def is_duplicate(
    seen_by_run: dict[tuple[NodeId, int], SeenRequests], request: Propose | ChangeRequest
) -> bool:
    """Record `request`, and return whether it is a duplicate."""
    run = (request.sender, request.run_id)
    seen = seen_by_run.get(run)
    if seen is None:
        if len(seen_by_run) >= TRACKED_RUNS_MAX:
            del seen_by_run[next(iter(seen_by_run))]
        seen = seen_by_run[run] = SeenRequests()
    return not seen.add(request.request_id)
