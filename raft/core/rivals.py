"""Avoids split votes: a member that grants a pre-vote postpones its own campaign (ADR 0013).

Randomized timeouts separate two candidates only if they differ by more than the message latency. Between
distant members, the two pre-vote requests often cross in flight: each member grants the other's request, and
both then vote for themselves.

If both members are pre-candidates, only the one with the lower rank (`_rank`) withdraws. It finds out in
time, because its rival's request arrives before its rival's grant does.

Safety is unaffected, since every request gets the same answer as it would otherwise. The rival may be unable
to win, so to preserve liveness, a member postpones only once until an election starts or a leader appears.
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
    """Return a sort key. Both rivals compute the same order, since equal logs contain the same priorities."""
    return last, core.placement.priority(member), -member
