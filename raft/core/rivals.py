"""Avoids split votes: a member that grants a pre-vote postpones its own campaign (ADR 0013).

Random timeouts separate candidates only if they differ by more than the message latency. Among distant
members the pre-votes cross instead, each member grants the other's, and both then vote for themselves.

Of two pre-candidates only the lower-ranked withdraws. It learns of its rival in time, since the rival's
request travels ahead of the rival's grant.

No request is answered differently, so safety does not depend on this. Nor does liveness: the rival may be
unable to win, so the election timer allows only one postponement until there is an election or a leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft.core.messages import PreVote
from raft.core.ready import Role
from raft.core.types import NO_NODE, LogPosition, NodeId

if TYPE_CHECKING:
    from raft.core.raft import Raft


def yield_to_rival(core: Raft, granted: PreVote) -> None:
    """Give the sender of a granted pre-vote time to win, unless this member campaigns with a higher rank."""
    if core.role is not Role.PRE_CANDIDATE:
        core.election_timer.postpone()
        return
    rival = _rank(core, granted.sender, LogPosition(granted.last_term, granted.last_index))
    if rival > _rank(core, core.node_id, core.log.last_position) and core.election_timer.postpone():
        core.become_follower(core.term, NO_NODE)


def _rank(core: Raft, member: NodeId, last: LogPosition) -> tuple[LogPosition, int, int]:
    """Return a key on which both rivals agree: equal logs contain the same priorities."""
    return last, core.placement.priority(member), -member
