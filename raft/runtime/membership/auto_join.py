"""Automatic joining: `Discovery` runs the rules of join_rules.py at an empty member, and `JoinRequests` at
the leader.

Neither persists anything. If the empty member crashes after the leader adds it but before it stores its
identity, its next process replaces the added member.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Final, Protocol

from raft.core.errors import RaftError, Stopping
from raft.core.types import NodeId
from raft.core.view import RaftView
from raft.runtime.membership import join_rules
from raft.runtime.membership.join_rules import (
    Answers,
    Decision,
    EmptyMember,
    Step,
    addresses_of,
    described_clusters,
)
from raft.runtime.membership.joining import NotYet, Place, catch_up, membership_barrier
from raft.runtime.membership.members import check_peer_urls, member_infos
from raft.storage.directory import random_incarnation
from raft.storage.record import Identity
from raft.transport.interface import ClusterDescription, DescribeFailed, JoinRefused, JoinRequest

if TYPE_CHECKING:
    from raft.runtime.driver import Driver
    from raft.runtime.node import Node
else:
    type Node = import_module("raft.runtime.node").Node  # for `typing.get_type_hints`; node.py imports this

logger = logging.getLogger(__name__)

LISTEN_S: Final = 2.0
"""With auto-join, an initial member listens for this long before it may bootstrap. Unlisted members dial it
every second."""

ADDRESSES_MAX: Final = 256
"""Limit on discovered addresses, since peers are untrusted."""

BARRIER_S: Final = 2.0
"""How long the leader may take to confirm its majority."""

PROMOTION_RETRY_S: Final = 1.0


class Peers(Protocol):
    """The RPCs that an empty member makes. Both raise DescribeFailed."""

    async def describe(self, address: str) -> ClusterDescription: ...

    async def join(self, address: str, request: JoinRequest) -> ClusterDescription: ...


class Discovery:
    """Decides whether an empty member bootstraps a cluster or joins one. Call `step` until it has decided."""

    def __init__(self, own: EmptyMember, peers: Peers, incarnation: int = 0) -> None:
        self.incarnation = incarnation or random_incarnation()
        """The incarnation with which the new data directory must be created."""
        self._own = own
        self._peers = peers
        self._addresses = addresses_of(url for member in own.listed.values() for url in member.peer_urls)
        self._expected_cluster_ids: dict[str, int] = {}
        """The expected cluster id for each address that is known only from a member list."""
        self._bootstrap_after_s = asyncio.get_running_loop().time() + LISTEN_S

    def learn(self, addresses: Iterable[str]) -> None:
        """Add these addresses to future discovery rounds."""
        for address in addresses:
            self._expected_cluster_ids.pop(address, None)
            if len(self._addresses) < ADDRESSES_MAX:
                self._addresses.add(address)

    def _learn_members(self, cluster: ClusterDescription) -> None:
        """Add the members of `cluster` to future rounds, accepting only responses for that cluster. The
        member list may be stale: a cluster created from a copy still lists the original's addresses."""
        for address in sorted(addresses_of(url for member in cluster.members for url in member.peer_urls)):
            if address in self._expected_cluster_ids or address not in self._addresses:
                self.learn([address])
                if address in self._addresses:
                    self._expected_cluster_ids[address] = cluster.cluster_id

    async def is_obsolete(self, identity: Identity) -> bool:
        """Whether the peers contradict the identity in a blank data directory."""
        return join_rules.is_obsolete(identity, self._own, await self._ask_all(self._peers.describe))

    async def step(self) -> Place | Decision:
        """Run one discovery round. An ASK_LEADER result carries the leader's reason for rejecting this
        member. WAIT has no reason during an initial member's listening period."""
        answers = await self._ask_all(self._peers.describe)
        decision = join_rules.decide(self._own, answers)
        if isinstance(decision, Place) or not (self._own.auto_join or decision.step is Step.WAIT):
            return decision
        for cluster in described_clusters(answers):
            if not cluster.is_founding:
                self._learn_members(cluster)
        if decision.step is Step.ASK_LEADER:
            return await self._ask_leader(answers)
        is_early = asyncio.get_running_loop().time() < self._bootstrap_after_s
        if decision.step is Step.FOUND and (is_early or self._others() - answers.keys()):
            return Decision(Step.WAIT)
        return decision

    async def _ask_leader(self, described: Answers) -> Place | Decision:
        own = self._own
        self.incarnation = join_rules.usable_incarnation(self.incarnation, own.name, described)
        running_cluster = next(
            cluster for cluster in described_clusters(described) if not cluster.is_founding
        )
        cluster_id, digest = (
            running_cluster.cluster_id,
            join_rules.token_digest(own.cluster_token, running_cluster),
        )
        request = JoinRequest(cluster_id, own.name, own.peer_urls, self.incarnation, own.labels, digest)
        failed = [address for address, answer in described.items() if isinstance(answer, DescribeFailed)]
        answers = await self._ask_all(lambda address: self._peers.join(address, request), failed)
        for cluster in described_clusters(answers):
            for member in cluster.members:
                if member.incarnation == self.incarnation:
                    return Place(cluster, member.node_id)
        failures = [
            answer for answer in {**described, **answers}.values() if isinstance(answer, DescribeFailed)
        ]
        if refusals := [str(failure) for failure in failures if isinstance(failure, JoinRefused)]:
            return Decision(Step.ASK_LEADER, refusals[0])
        reasons = "; ".join(map(str, failures))
        return Decision(Step.WAIT, f"no leader of cluster {cluster_id:x} is responding ({reasons})")

    def _others(self) -> set[str]:
        return self._addresses - addresses_of(self._own.peer_urls)

    async def _ask_all(
        self, call: Callable[[str], Awaitable[ClusterDescription]], skipped: Iterable[str] = ()
    ) -> Answers:
        async def ask(address: str) -> ClusterDescription | DescribeFailed:
            try:
                cluster = await call(address)
            except DescribeFailed as error:
                return error
            if self._expected_cluster_ids.get(address, cluster.cluster_id) != cluster.cluster_id:
                return DescribeFailed(f"{address} is in the member list, but belongs to another cluster")
            return cluster

        addresses = sorted(self._others().difference(skipped))
        return dict(zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True))


class JoinPolicy(Protocol):
    """The application's hooks for admitting empty members. Both are called after a read barrier."""

    def refusal(self) -> str | None:
        """Return the reason why auto-join is refused, or None if it is allowed."""

    def names(self) -> Mapping[NodeId, str]:
        """Return the names that present and former members have announced."""


class JoinRequests:
    """Handles join requests from empty members at a running node."""

    def __init__(self, node: Node, core: RaftView, driver: Driver, policy: JoinPolicy) -> None:
        self._node = node
        self._core = core
        self._driver = driver
        self._policy = policy

    async def answer(self, request: JoinRequest) -> ClusterDescription | None:
        """Return the cluster description if the sender's addition is committed, or None if this node cannot
        confirm its leadership. Otherwise raise JoinRefused."""
        node = self._node
        if node.leader != node.node_id:
            return None
        try:
            await membership_barrier(node, BARRIER_S)
        except RaftError:
            return None
        if node.leader != node.node_id:
            return None
        if any(member.incarnation == request.incarnation for member in node.members.values()):
            return self._driver.describe_cluster()
        try:
            self._admit(request)
        except (RaftError, ValueError) as error:
            raise JoinRefused(str(error)) from error
        raise JoinRefused("its addition is not committed yet")

    def _admit(self, request: JoinRequest) -> None:
        """Validate and append without yielding, so that no other change can interleave."""
        if refusal := self._policy.refusal():
            raise NotYet(refusal)
        cluster = self._driver.describe_cluster()
        if cluster is None:
            raise NotYet("the leader is stopping")
        join_rules.check_token(request, cluster, self._node.config.cluster_token)
        check_peer_urls(request.peer_urls)
        current = self._core.membership.effective
        if any(member.incarnation == request.incarnation for member in member_infos(current).values()):
            return
        names = {**self._driver.group.members.initial_names, **self._policy.names()}
        dead_voters = self._driver.group.dead_voters
        silent = dead_voters.detector.silent()
        if target := self._node.config.target_voters:
            liveness = dead_voters.detector.liveness()
            change = join_rules.admission_with_target(request, current, names, silent, target, liveness)
        else:
            change = join_rules.admission(request, current, names, silent)
        dead_voters.propose(change)
        self._driver.wake()
        role = " and ".join(f"in place of {old:x}" for old in sorted(change.removes)) or "as a learner"
        new_id, _ = change.details[0]
        logger.info("adding the empty member %r with id %x, %s", request.name, new_id, role)


async def finish_joining(node: Node, name: str) -> None:
    """If `node` is an auto-joined learner, request its promotion once it has caught up. Run this as a task at
    every startup. Raises Stopping."""
    # Use the committed configuration: an uncommitted promotion may be rolled back.
    while node.node_id not in node.members or node.members[node.node_id].is_learner:
        try:
            await catch_up(node, is_learner=True, due_s=math.inf)
            if join_rules.promotes_itself(node.members[node.node_id], name):
                await catch_up(node, is_learner=False, due_s=math.inf)
            return
        except Stopping:
            raise
        except RaftError as error:
            logger.info("this learner cannot be promoted yet: %s", error)
            await asyncio.sleep(PROMOTION_RETRY_S)
