"""Determines which voters could meet the ack policy as leader, for leader placement.

The leader collects each voter's connectivity (raft/core/links.py) only when it matters: when its own active
peers cannot meet the policy, or when it may transfer leadership for priority or speed. If a required member
is down, no voter reaches it, so the leader stays.
"""

from collections.abc import Set

from raft.core.acks.policy import AckView, satisfies_policy
from raft.core.raft import Raft
from raft.core.types import NodeId


def survey_successors(core: Raft, view: AckView | None) -> None:
    """Update `core.placement.meets_policy`. Called once per tick; only a leader passes a view."""
    core.links.are_wanted, core.placement.meets_policy = False, {}
    if view is None or core.leadership is None or not view.settings.policy.is_on:
        return
    heard = {member for member, acks in view.members.items() if acks.is_heard}
    is_met = satisfies_policy(heard, view)
    voters = heard & view.membership.voters
    if is_met and not core.placement.may_yield_to(voters):
        return
    core.links.are_wanted = True
    core.placement.meets_policy = {core.node_id: is_met} | {
        voter: _could_lead(voter, reached, view)
        for voter in voters
        if (reached := core.links.reached_by(voter, core.leadership))
    }


def _could_lead(voter: NodeId, reached: Set[NodeId], view: AckView) -> bool:
    return view.membership.has_quorum(reached) and satisfies_policy(reached, view._replace(leader=voter))
