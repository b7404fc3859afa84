"""Helpers for starting a member from an empty data directory, when the server does not know whether it is
bootstrapping a cluster, joining one, or recovering from a lost disk. See
raft/runtime/membership/join_rules.py.

Most programs need only `Node.admit` and `Node.join`.
"""

from raft.runtime.membership.auto_join import Discovery, JoinPolicy, finish_joining
from raft.runtime.membership.evictions import former_members
from raft.runtime.membership.join_rules import Decision, EmptyMember, Step, founder_id, has_name, id_with_name
from raft.runtime.membership.joining import Place
from raft.runtime.membership.members import logged_owner
from raft.runtime.membership.rejoining import Rejoining
from raft.runtime.membership.tolerance import fault_tolerance, survives_more, zones_of
from raft.storage.blank import discard_blank, is_blank
from raft.storage.unusable import DAMAGE_ERRORS, MEMBER_FILES, Owner, find_owner, locked
from raft.transport.empty_member import EmptyMemberTransport
from raft.transport.stopped_member import holding_address

__all__ = [
    "DAMAGE_ERRORS",
    "MEMBER_FILES",
    "Decision",
    "Discovery",
    "EmptyMember",
    "EmptyMemberTransport",
    "JoinPolicy",
    "Owner",
    "Place",
    "Rejoining",
    "Step",
    "discard_blank",
    "fault_tolerance",
    "find_owner",
    "finish_joining",
    "former_members",
    "founder_id",
    "has_name",
    "holding_address",
    "id_with_name",
    "is_blank",
    "locked",
    "logged_owner",
    "survives_more",
    "zones_of",
]
