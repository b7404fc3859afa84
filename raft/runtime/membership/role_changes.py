"""What a member remembers of its recent roles. An election is over before anybody could poll for it."""

from __future__ import annotations

from typing import Final, NamedTuple

from raft.core.placement import LeaderReason
from raft.core.ready import Role
from raft.core.types import NodeId, Term

ROLE_CHANGES_MAX: Final = 32
"""An election takes up to four."""


class RoleChange(NamedTuple):
    """The state of a member just after its role, its term or its leader changed."""

    unix_s: float
    term: Term
    role: Role
    leader: NodeId
    """NO_NODE if none is known."""
    voted_for: NodeId
    """NO_NODE if it has not voted in this term."""
    leader_reason: LeaderReason
