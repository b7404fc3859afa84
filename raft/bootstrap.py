"""What a server needs to start a member from an empty data directory, without being told whether it founds a
cluster, joins one, or has lost its disk. raft/runtime/membership/join_rules.py has the rules.

Most programs need only `Node.admit` and `Node.join`.
"""

from raft.runtime.membership.auto_join import Discovery, JoinPolicy, finish_joining
from raft.runtime.membership.join_rules import Decision, EmptyMember, Step, founder_id, has_name, id_with_name
from raft.runtime.membership.joining import Place
from raft.storage.blank import discard_blank, is_blank
from raft.transport.empty_member import EmptyMemberTransport

__all__ = [
    "Decision",
    "Discovery",
    "EmptyMember",
    "EmptyMemberTransport",
    "JoinPolicy",
    "Place",
    "Step",
    "discard_blank",
    "finish_joining",
    "founder_id",
    "has_name",
    "id_with_name",
    "is_blank",
]
