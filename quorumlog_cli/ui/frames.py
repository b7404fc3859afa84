"""A frame is everything that the page draws of one moment, as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorumlog_cli.ui.network import link_faults, sides
from quorumlog_cli.ui.states import Json, NodeState, leader_of

_NODE_FIELDS: Final = ("name", "process", "problem", "zone", "is_voter", "role", "term", "leader")
_LOG_FIELDS: Final = ("first_index", "last_index", "snapshot_index")


def frame(states: Sequence[NodeState], rows: Sequence[Json]) -> Json:
    leader = leader_of(states)
    replication = leader.replication if leader else None
    return {
        "nodes": [{name: getattr(state, name) for name in _NODE_FIELDS + _LOG_FIELDS} for state in states],
        "leader": leader.name if leader else None,
        "faults": [fault._asdict() for fault in link_faults(states)],
        "sides": sides(states),
        "policy": policy_of(states),
        "majority_index": replication.majority_index if replication else None,
        "policy_index": replication.policy_index if replication else None,
        "rows": rows,
    }


def policy_of(states: Sequence[NodeState]) -> Json | None:
    """Return the ack policy as the best-informed node knows it; None if it is off."""
    best = max(states, key=lambda state: (state.commit_index, state.role == "leader"), default=None)
    if best is None or best.policy is None:
        return None
    policy = dict(best.policy)
    if policy.pop("is_met") is False and policy["state"] != "degraded":
        policy["state"] = "unmet"
    return policy
