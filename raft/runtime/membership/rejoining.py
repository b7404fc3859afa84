"""Lets a member with an unusable data directory rejoin its cluster under a new id (ADR 0047).

The member leaves the directory untouched and runs discovery like an empty member (join_rules.py), except that
it never bootstraps, and joins only its former cluster. The first matching rule applies:

    no peer of its former cluster responds               wait, or give up if it was told of its removal
    it was evicted (evictions.py) and may return         ask the leader, which admits it once it is needed
    it was removed, and no replacement has started       give up, since an operator removed it
    the cluster lists it under different peer URLs       wait
    no member has connected to it yet                    wait, since its URL may point to another process
    otherwise                                            ask the leader to replace the member at its URLs

The leader returns the new id (a `Place`) only once the replacement is committed, which requires a majority
without the old member. From then on the cluster no longer needs the old directory.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from raft.core.types import NodeId
from raft.runtime.membership import evictions
from raft.runtime.membership.auto_join import Discovery, Peers
from raft.runtime.membership.join_rules import (
    Decision,
    EmptyMember,
    Step,
    addresses_of,
    described_clusters,
    may_return,
)
from raft.runtime.membership.joining import Place, overlap, started_ids
from raft.storage.unusable import Owner
from raft.transport.interface import ClusterDescription, DescribeFailed


class Rejoining(Discovery):
    """The state machine of a rejoin. Call `step` until it returns a Place, or REFUSE_NOT_ADDED.

    `is_removed` is set if the old member was notified of its removal. `obstacle` is called before each
    request to the leader, and returns a reason not to join now, or None. `logged_urls` are the members' peer
    URLs according to the old directory.
    """

    def __init__(
        self,
        own: EmptyMember,
        peers: Peers,
        old: Owner,
        *,
        is_removed: bool = False,
        obstacle: Callable[[], str | None] = lambda: None,
        incarnation: int = 0,
        logged_urls: Mapping[NodeId, Sequence[str]] | None = None,
    ) -> None:
        super().__init__(own, peers, incarnation)
        self._old = old.identity
        self._is_removed = is_removed
        self._obstacle = obstacle
        self._incarnations = {**old.incarnations, old.identity.node_id: old.identity.incarnation}
        self._has_reached_cluster = False
        self._is_dialled = False
        self.was_evicted = False
        """Whether discovery showed that the member was evicted and has no successor at its peer URLs."""
        logged_urls = logged_urls or {}
        self._may_be_copy = not overlap(logged_urls.get(self._old.node_id, own.peer_urls), own.peer_urls)
        """True if the address has changed, so the directory may be a copy. Only the configured seeds can then
        confirm that this process belongs in the directory's cluster."""
        self._seeds = self._others()
        for urls in (old.founder_urls, *logged_urls.values()):
            super().learn(addresses_of(urls))

    def learn(self, addresses: Iterable[str]) -> None:
        """Record that the member at `addresses` dialled this process, and add it to future rounds."""
        self._is_dialled = True
        super().learn(addresses)

    async def step(self) -> Place | Decision:
        described = await self._ask_all(self._peers.describe)
        answers = {address: self._validate_answer(address, answer) for address, answer in described.items()}
        clusters = described_clusters(answers)
        for member in (member for cluster in clusters for member in cluster.members):
            super().learn(sorted(addresses_of(member.peer_urls)))
            # Once the old member is replaced, only the other members identify the cluster.
            if member.incarnation:
                self._incarnations.setdefault(member.node_id, member.incarnation)
        self._has_reached_cluster |= bool(clusters)
        if self._is_removed and not self._has_reached_cluster:
            return Decision(Step.REFUSE_NOT_ADDED)
        if not clusters:
            reasons = "; ".join(map(str, answers.values())) or "no addresses are known"
            return Decision(Step.WAIT, f"no member of its cluster is responding ({reasons})")
        if any(isinstance(answers.get(seed), ClusterDescription) for seed in self._seeds):
            self._may_be_copy = False
        if decision := _decide_if_unlisted(
            self._old.node_id, self._own.peer_urls, clusters, self._is_removed
        ):
            if self._may_be_copy or not _is_evicted(self._old.node_id, self._own.name, clusters):
                return decision
            self.was_evicted = True
        elif not self._is_dialled:
            return Decision(Step.WAIT, "no member has reached it at its peer URL yet")
        if obstacle := self._obstacle():
            return Decision(Step.WAIT, obstacle)
        outcome = await self._ask_leader(answers)
        if isinstance(outcome, Place) and not self._is_own(outcome.cluster):
            return Decision(Step.WAIT, "its peers belong to different clusters")
        return outcome

    def _validate_answer(
        self, address: str, answer: ClusterDescription | DescribeFailed
    ) -> ClusterDescription | DescribeFailed:
        if isinstance(answer, DescribeFailed) or self._is_own(answer):
            return answer
        return DescribeFailed(
            f"{address} seems to belong to another cluster, so this directory may have the only real data"
        )

    def _is_own(self, cluster: ClusterDescription) -> bool:
        old = self._old
        has_marker = evictions.marker(old.node_id, old.incarnation) in cluster.removed
        return cluster.cluster_id == old.cluster_id and (
            has_marker or _matches_incarnations(cluster, self._incarnations)
        )


def _is_evicted(old_id: NodeId, name: str, clusters: Sequence[ClusterDescription]) -> bool:
    """Whether the old member may rejoin automatically, according to the newest description."""
    removed = max(clusters, key=lambda cluster: (len(cluster.removed), cluster.applied_index)).removed
    return may_return(old_id, name, removed)


def _matches_incarnations(cluster: ClusterDescription, incarnations: Mapping[NodeId, int]) -> bool:
    """Whether a running cluster lists at least one of these incarnations and contradicts none. Ids are not
    proof: a cluster bootstrapped again with the same settings has the same ids."""
    common_members = [
        member for member in cluster.members if member.incarnation and member.node_id in incarnations
    ]
    matches = {member.incarnation == incarnations[member.node_id] for member in common_members}
    return matches == {True} and not cluster.is_founding


def _decide_if_unlisted(
    old_id: NodeId, peer_urls: Sequence[str], clusters: Sequence[ClusterDescription], is_removed: bool
) -> Decision | None:
    """Return None if the old member or a started successor is listed at `peer_urls`, and otherwise the next
    step. Some descriptions may be stale."""
    removed = {node_id for cluster in clusters for node_id in cluster.removed}
    here = {m.node_id for cluster in clusters for m in cluster.members if overlap(m.peer_urls, peer_urls)}
    if is_removed or old_id in removed:
        successors = (here & started_ids(clusters)) - removed - {old_id}
        return None if successors else Decision(Step.REFUSE_NOT_ADDED)
    if old_id not in here:
        return Decision(Step.WAIT, f"the directory belongs to member {old_id:x} at different peer URLs")
    return None
