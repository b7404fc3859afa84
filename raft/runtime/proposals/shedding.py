"""Load shedding: a proposal that waits for the window is refused early if it could not be applied in time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raft.core.errors import Overloaded
from raft.runtime.proposals.pending import Proposal

SHED_INTERVAL_S: Final = 0.2
"""How often the proposals that wait for the window are compared with their deadlines."""
SHED_MARGIN: Final = 1.25
"""A proposal is refused unless it has this many times its estimated duration left. One that times out in the
log has used the link for nothing."""


def too_late(
    queue: Iterable[int],
    proposals: Mapping[int, Proposal],
    ahead_bytes: int,
    bytes_per_s: float,
    now_s: float,
) -> Iterator[tuple[int, Overloaded]]:
    """Yield the sequence numbers in `queue` that would miss their deadlines, each with its error.
    `ahead_bytes` is what is in flight already."""
    for sequence in queue:
        proposal = proposals.get(sequence)
        if proposal is None:
            continue
        needed_s = (ahead_bytes + len(proposal.payload)) / bytes_per_s
        if now_s + SHED_MARGIN * needed_s <= proposal.due_s:
            ahead_bytes += len(proposal.payload)
        else:
            reason = f"the queue of proposals would take {needed_s:.1f} s at {bytes_per_s:.0f} bytes/s"
            yield sequence, Overloaded(f"{reason}, which the timeout does not allow")
