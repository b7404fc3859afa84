"""A simulated operator who changes the membership, transfers leadership, and starts and stops nodes.

It sends requests to any node, based on that node's view of the membership. The node may be a long-deposed
leader or a lagging follower. Requests may be invalid, strict or not, and arrive at any time. The core must
decide whether a change is allowed, and the checkers verify the result.

The operator's only precaution is to keep the cluster recoverable. It shuts a member down some time after the
member's removal is committed. No quorum needs the member from then on, because every later leader has that
entry. Until it is shut down, the member is unaware of its removal and disrupts the others. The operator never
removes a member whose state is needed to replace another member's lost state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from raft.core.types import NO_NODE, LogIndex, Membership, MembershipChange, NodeId
from raft.runtime.membership.members import encode_details
from raft.testing.actors.requests import PendingRequests
from raft.testing.checkers.configurations import described
from raft.testing.faults.injector import repeat
from raft.testing.faults.replaced_disks import all_joined, cut_off
from raft.testing.nodes.settings import peer_url
from raft.testing.world.clock import TICK
from raft.testing.world.interface import World

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode

UNKNOWN_ID: NodeId = 999

VOTERS_MAX = 6


class Operator:
    """Requests changes repeatedly until the faults stop. `begin` starts a node, and `end` shuts it down."""

    def __init__(self, world: World, begin: Callable[[NodeId], None], end: Callable[[NodeId], None]) -> None:
        self._world = world
        self._random = world.split_random()
        self._requests = PendingRequests(world, self._random)
        self._begin = begin
        self._end = end
        self._started = set(world.cluster.named)
        self._shut_down: set[NodeId] = set()
        self._seen_index: LogIndex = 0
        """Index of the newest committed configuration that was counted."""
        first = len(world.cluster.initial.voters) + 1
        self._spare_ids = range(first, first + world.profile.membership.spares)

    def start(self) -> None:
        settings = self._world.profile.membership
        repeat(self._world, self._random, settings.change_ticks, self._change)
        repeat(self._world, self._random, settings.transfer_ticks, self._transfer)

    # Nodes

    def update_nodes(self) -> None:
        """Start the nodes that are members in any log, and shut down removed nodes."""
        world, cluster, random = self._world, self._world.cluster, self._random
        settings = world.profile.membership
        if cluster.configurations.newest_index != self._seen_index:
            for before, after in pairwise(cluster.configurations.since(self._seen_index)):
                self._count(before, after)
            self._seen_index = cluster.configurations.newest_index
        for node_id in sorted(cluster.named - self._started):
            self._started.add(node_id)
            ticks = random.random() * (1 if world.faults_stopped else settings.join_ticks_max)
            world.clock.call_later(int(ticks * TICK), self._start_member, node_id)
        for node_id in sorted(set(cluster.configurations.newest.removed) - self._shut_down):
            self._shut_down.add(node_id)
            timeout = world.profile.core.election_timeout_ticks
            ticks = random.random() * (timeout if world.faults_stopped else settings.linger_ticks_max)
            world.clock.call_later(int(ticks * TICK), self._end_member, node_id)

    def _count(self, before: Membership, after: Membership) -> None:
        world, counts = self._world, self._world.counts
        world.note(0, "membership is now {}", described(after))
        counts["changes_committed"] += not before.is_joint
        counts["joint_committed"] += after.is_joint
        counts["joint_left_explicitly"] += before.is_joint and not before.auto_leave
        departed = set(after.removed) - set(before.removed)
        counts["members_removed"] += len(departed)
        nodes = world.cluster.nodes
        counts["leaders_removed"] += sum(m in nodes and nodes[m].leader_term > 0 for m in departed)
        counts["members_learning"] += len(after.learners - before.members)
        counts["members_promoted"] += len(after.voters & before.learners)
        if after.is_joint:
            stays = after.voters | after.learners_next
            counts["members_demoted"] += len(after.learners_next)
            counts["members_replaced"] += bool(after.voters - before.voters and before.voters - stays)

    def _start_member(self, node_id: NodeId) -> None:
        if node_id not in self._shut_down:
            self._world.counts["members_joined"] += 1
            self._begin(node_id)

    def _end_member(self, node_id: NodeId) -> None:
        if node_id in self._world.nodes:
            self._world.note(node_id, "is shut down: not a member")
            self._end(node_id)

    def run_only_members(self) -> None:
        """In the liveness phase, shut down the nodes that are not members. The entry that added one may have
        been overwritten, and it would never find out. Restart it if a timed-out request adds it after all."""
        cluster = self._world.cluster
        members = cluster.configurations.newest.members
        needed = set(members)
        for member in sorted(members):
            if member in cluster.nodes:
                needed |= cluster.nodes[member].configurations.newest.members
        needed -= set(cluster.configurations.newest.removed)
        for node_id in sorted(self._world.nodes.keys() - needed):
            self._end_member(node_id)
        for node_id in sorted((needed & cluster.nodes.keys()) - self._world.nodes.keys()):
            self._start_member(node_id)

    # Changes

    def _change(self) -> None:
        node = self._requests.draw_node(leader_share=0.6)
        if node is None:
            return
        world, cluster = self._world, self._world.cluster
        view = node.core.membership.effective
        change = self._draw(view)
        if change.removes & view.members:
            if not cluster.may_remove(change.removes):
                return
            cluster.leaving |= change.removes
        world.counts["changes_asked"] += 1
        world.note(node.node_id, "is asked for {}; membership: {}", _describe_change(change), described(view))
        self._request(node, change)

    def _request(self, node: SimNode, change: MembershipChange) -> None:
        members = node.core.membership.effective.members
        added = sorted((change.voters | change.learners) - members)
        details = tuple((node_id, encode_details((peer_url(node_id),))) for node_id in added)
        change = replace(change, details=details)
        node.loop.post(self._requests.change, node, change, "changes_refused", partial(_has_members, change))

    def _draw(self, view: Membership) -> MembershipChange:
        random, settings = self._random, self._world.profile.membership
        if view.is_joint and random.random() < 0.5:
            return MembershipChange(leaves=True)
        voters, learners, removes = self._draw_ids(view)
        return MembershipChange(
            voters=voters,
            learners=learners - voters,
            removes=removes - voters - learners,
            auto_leave=random.random() >= settings.explicit,
            is_strict=random.random() >= settings.non_strict,
        )

    def _draw_ids(self, view: Membership) -> tuple[frozenset[NodeId], frozenset[NodeId], frozenset[NodeId]]:
        """Draw the new voters, the new learners, and the members to remove."""
        random = self._random
        voters, learners = sorted(view.voters), sorted(view.learners)
        unused = self._unused_ids(view)
        random.shuffle(voters)
        random.shuffle(learners)
        none = frozenset[NodeId]()
        # A large cluster shrinks, and a small one grows while there are spares.
        grows = bool(unused) and len(voters) < random.randrange(2, VOTERS_MAX)
        match random.choice(("size", "size", "replace", "learn", "learn", "several", "nonsense")):
            case "replace" if unused:
                return frozenset(unused[:1]), none, frozenset(voters[:1])
            case "learn" if learners:
                candidates = frozenset(learners[:1])
                return random.choice(
                    ((candidates, none, none), (candidates, none, none), (none, none, candidates))
                )
            case "learn" if unused and random.random() < 0.7:
                return none, frozenset(unused[:1]), none
            case "learn" if len(voters) > 1:
                return none, frozenset(voters[:1]), none
            case "several":
                count = random.randrange(3)
                departed = frozenset(voters[1:][: random.randrange(1 + len(voters))])
                new_learners = frozenset(random.choice(([], unused[count : count + 1], voters[:1])))
                return (
                    frozenset(unused[:count]) | frozenset(learners[:1]),
                    new_learners,
                    departed - new_learners,
                )
            case "nonsense":
                removed = frozenset(view.removed[:1])
                existing = frozenset(voters[:1])
                joins = ((removed, none, none), (none, removed, none), (existing, none, none))
                return random.choice(
                    (*joins, (none, none, frozenset({UNKNOWN_ID})), (none, none, view.voters))
                )
            case _ if grows:
                return frozenset(unused[:1]), none, none
            case _:
                return none, none, frozenset(voters[:1]) if len(voters) > 1 else none

    def _unused_ids(self, view: Membership) -> list[NodeId]:
        cluster = self._world.cluster
        used = view.members | cluster.leaving | set(cluster.configurations.newest.removed)
        return [node_id for node_id in self._spare_ids if node_id not in used]

    # Transfers

    def _transfer(self) -> None:
        node = self._requests.draw_node(leader_share=0.6)
        if node is None:
            return
        world, random = self._world, self._random
        view = node.core.membership.effective
        all_targets = sorted({*view.members, *view.removed[-1:], NO_NODE, UNKNOWN_ID})
        targets = sorted(view.voters) if random.random() < 0.7 else all_targets
        target = random.choice(targets)
        world.counts["transfers_asked"] += 1
        world.note(node.node_id, "is asked to transfer leadership to {}", target or "any voter")
        node.loop.post(self._begin_transfer, node, target)

    def _begin_transfer(self, node: SimNode, target: NodeId) -> None:
        requests = self._requests
        transfer = node.node.transfer_leadership(target, timeout_s=requests.timeout_s())
        requests.begin(node, "transfers_refused", lambda: node.loop.create_task(transfer), lambda: None)


class GrowthOperator(Operator):
    """Adds voters one at a time to a single-member cluster. It stops the first member once beforehand, so
    that its disk can be copied. Afterwards it stops that member repeatedly, often during a partition."""

    def _change(self) -> None:
        first = self._world.nodes[min(self._world.cluster.initial.voters)]
        if all_joined(self._world):
            if first.up and first.replaced_disks.may_replace():
                cut_off(self._world, first.node_id, self._random.choice((0, 10, 100)) * self._random.random())
                first.stop()
        elif first.replaced_disks.has_copy or not self._world.profile.older_disks:
            super()._change()
        else:
            first.stop()

    def _draw(self, view: Membership) -> MembershipChange:
        if view.is_joint:
            return MembershipChange(leaves=True)
        return MembershipChange(voters=frozenset(self._unused_ids(view)[:1]), is_strict=False)


def _has_members(change: MembershipChange, membership: Membership) -> bool:
    if change.leaves:
        return not membership.is_joint
    learners = membership.learners | membership.learners_next
    return (
        not (membership.is_joint and change.auto_leave)
        and change.voters <= membership.voters
        and change.learners <= learners
        and not change.removes & (membership.voters | learners)
    )


def _describe_change(change: MembershipChange) -> str:
    if change.leaves:
        return "leaving the joint configuration"
    names = [("voters", change.voters), ("learners", change.learners), ("removal of", change.removes)]
    text = ", ".join(f"{label} {sorted(ids)}" for label, ids in names if ids) or "no change"
    return (
        text
        + ("" if change.auto_leave else ", without auto-leave")
        + ("" if change.is_strict else ", non-strict")
    )
