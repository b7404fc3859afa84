"""Tracks the results of a member's digest comparisons, so that a state copied from another member does not
count as independent evidence of which state is correct.

A state received in a snapshot inherits the sender's errors. A copy therefore counts as evidence against
another member only after their digests have matched once, since a later mismatch cannot be inherited. Once a
copy has matched every voter, it counts against any member, like the state of an initial member.

A voter with a different digest *disputes* this member's state. The dispute persists even while that voter is
down. It ends when the digests match, when the voter is overruled by a majority that shares this state, or
when the voter loses its state or ceases to be a voter.

Installing a snapshot resets the history before it replaces the state. A member without a history is treated
as a copy. If the history is corrupt, every other voter is also assumed to dispute the state.
"""

from collections.abc import Mapping, Set
from typing import NamedTuple

from raft.core.types import Membership, NodeId


class DigestHistory(NamedTuple):
    is_copy: bool = True
    matched: frozenset[NodeId] = frozenset()
    """For a copied state: the members whose digest it has matched."""
    disputers: frozenset[NodeId] = frozenset()

    def counts_against(self, node_id: NodeId) -> bool:
        return not self.is_copy or node_id in self.matched

    def after_round(
        self,
        own_id: NodeId,
        equal: Mapping[NodeId, DigestHistory],
        different: Set[NodeId],
        membership: Membership,
    ) -> DigestHistory:
        """Return the history after a comparison with other members, whose digests were `equal` or
        `different`."""
        others = (membership.voters | membership.voters_outgoing) - {own_id}
        matched = self.matched.union(equal) & membership.members
        updated = DigestHistory(True, matched) if self.is_copy and others - matched else DigestHistory(False)
        supporters = {**equal, own_id: updated}
        disputers = self.disputers.union(different).difference(equal) & others
        return updated._replace(
            disputers=frozenset(i for i in disputers if not overrules(supporters, i, membership))
        )


def overrules(supporters: Mapping[NodeId, DigestHistory], node_id: NodeId, membership: Membership) -> bool:
    """Whether a majority of the voters is among `supporters` and counts as evidence against `node_id`."""
    return membership.has_quorum(i for i, history in supporters.items() if history.counts_against(node_id))
