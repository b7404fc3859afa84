"""The history of a member's digest comparisons, which keeps a copied state from counting as independent
evidence.

A state that came by a snapshot has its sender's faults. So it is no evidence against another member until the
two have had equal digests: only a later difference is the work of its own program. Once it has matched every
voter, it counts against any member, like the state of an initial member.

A voter with another digest *disputes* this state. That lasts, also while it is down, until their digests
match, a majority that counts against it shares this state, or it has given up its state or its vote.

A snapshot resets the history before it replaces the state. A member without a history counts as a copy.
If its history is damaged, every other voter also counts as disputing it.
"""

from __future__ import annotations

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
        own = DigestHistory(True, matched) if self.is_copy and others - matched else DigestHistory(False)
        supporters = {**equal, own_id: own}
        disputers = self.disputers.union(different).difference(equal) & others
        return own._replace(
            disputers=frozenset(i for i in disputers if not overrules(supporters, i, membership))
        )


def overrules(supporters: Mapping[NodeId, DigestHistory], node_id: NodeId, membership: Membership) -> bool:
    """Whether those members of `supporters` that count against this member are a majority of the voters."""
    return membership.has_quorum(i for i, history in supporters.items() if history.counts_against(node_id))
