"""The history of a member's digest comparisons, which keeps a copied state from counting as independent
evidence.

A state received in a snapshot inherits the sender's errors. It is therefore not evidence against another
member until their digests have matched once: only a later mismatch is caused by its own program. After it has
matched every voter, it counts against any member, like the state of an initial member.

A voter with a different digest *disputes* this state. The dispute lasts, even while that voter is down, until
the digests match, a majority that counts against the voter shares this state, or the voter loses its state or
its vote.

A snapshot resets the history before it replaces the state. A member without a history counts as a copy. If
its history is corrupt, every other voter also counts as disputing it.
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
        updated = DigestHistory(True, matched) if self.is_copy and others - matched else DigestHistory(False)
        supporters = {**equal, own_id: updated}
        disputers = self.disputers.union(different).difference(equal) & others
        return updated._replace(
            disputers=frozenset(i for i in disputers if not overrules(supporters, i, membership))
        )


def overrules(supporters: Mapping[NodeId, DigestHistory], node_id: NodeId, membership: Membership) -> bool:
    """Whether the `supporters` that count against `node_id` form a majority of the voters."""
    return membership.has_quorum(i for i, history in supporters.items() if history.counts_against(node_id))
