"""An operator that changes the ack policy (ADR 0015) and member labels, including priorities.

It sets policies and labels, satisfiable or not, at any node. In the liveness phase it leaves the policy
enabled if all members are healthy, because the cluster must restore it unaided. If a member stays faulty it
disables the policy, like a real operator who cannot repair the member.

Its settings are drawn last, from a separate generator, so they do not affect seeds without a policy.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

from raft.core.acks.types import (
    AckPolicy,
    AckRequirement,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
    WaitPoint,
)
from raft.core.changes import unsatisfiable_reasons
from raft.core.placement import PRIORITY_LABEL
from raft.core.types import LogIndex, Membership, MembershipChange, NodeId
from raft.testing.actors.requests import PendingRequests
from raft.testing.faults.injector import repeat
from raft.testing.world.interface import World

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode


class AckOperator:
    """Sets random ack policies until the faults stop, and counts the outcomes."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._random = Random(f"acks of {seed}")
        self._requests = PendingRequests(world, self._random)
        self._seen_index: LogIndex = 0
        """Index of the newest committed configuration that was counted."""
        self._held: dict[NodeId, LogIndex] = {}
        """For each leader, the majority-replicated index whose commit the policy is holding back."""

    def start(self) -> None:
        repeat(self._world, self._random, self._world.profile.acks.change_ticks, self._change)
        repeat(self._world, self._random, self._world.profile.priority_ticks, self._set_priority)

    # Requests

    def _set_priority(self) -> None:
        node = self._requests.draw_node(leader_share=0.8)
        if node is not None and (view := node.core.membership.effective).members:
            member = self._random.choice(sorted(view.members))
            labels = dict(dict(view.labels).get(member, ())) | {PRIORITY_LABEL: self._random.choice("0012")}
            self._request(node, MembershipChange(labels=((member, tuple(sorted(labels.items()))),)))

    def _change(self) -> None:
        node = self._requests.draw_node(leader_share=0.8)
        is_on = self._world.cluster.configurations.newest.ack.policy.is_on
        settings = self._world.profile.acks
        if node is None or (is_on and settings.is_permanent):
            return
        view = node.core.membership.effective
        if settings.is_permanent:
            required = AckRequirement(settings.replicas or len(view.voters) - 1)
            policy = AckPolicy(
                required,
                WaitPoint.BEFORE_APPLY,
                wait_timeout_ms=self._random.choice((3000, 40_000)),
                on_timeout=self._random.choice((OnTimeout.FAIL, OnTimeout.DEGRADE)),
                recover_hold_ms=3000,
            )
            self._request(node, MembershipChange(ack=policy))
        else:
            self._request(node, self._draw(view))

    def _request(self, node: SimNode, change: MembershipChange) -> None:
        self._world.counts["policies_asked"] += 1
        self._world.note(node.node_id, "is asked to set ack policy {}, labels {}", change.ack, change.labels)
        node.loop.post(self._requests.change, node, change, "policies_refused", partial(_has_policy, change))

    def _draw(self, view: Membership) -> MembershipChange:
        random = self._random
        kind = random.random()
        if kind < 0.1:
            return MembershipChange(ack=AckPolicy())
        if kind < 0.3:
            member = random.choice(sorted(view.members))
            labels = random.choice(((), (("zone", "a"),), (("zone", "b"),), (("zone", "b"),)))
            return MembershipChange(labels=((member, labels),), is_strict=random.random() < 0.5)
        return MembershipChange(ack=self._draw_policy(view))

    def _draw_policy(self, view: Membership) -> AckPolicy:
        random = self._random
        wait_point = random.choice((WaitPoint.BEFORE_APPLY, WaitPoint.BEFORE_APPLY, WaitPoint.AFTER_APPLY))
        others = len(view.voters) - 1
        is_applied = wait_point is WaitPoint.AFTER_APPLY and random.random() < 0.4
        rules = (LabelRule("zone", random.choice(("", "a", "b")), random.choice((1, 1, 2))),)
        return AckPolicy(
            requirement=AckRequirement(
                # Usually all other voters, so that a missing member matters.
                replicas=random.choice((0, 1, 2, others, others, others, others + 1)),
                rules=rules if random.random() < 0.25 else (),
                stage=AckStage.APPLIED if is_applied else AckStage.PERSISTED,
                counts_learners=random.random() < 0.3,
            ),
            wait_point=wait_point,
            # A tick is 500 ms.
            wait_timeout_ms=random.choice((500, 500, 3000, 10_000)),
            on_timeout=random.choice((OnTimeout.FAIL, OnTimeout.DEGRADE)),
            wait_no_replica=random.random() < 0.7,
            recover_hold_ms=random.choice((500, 500, 3000, 10_000)),
        )

    # The liveness phase

    def drop_impossible_policy(self) -> None:
        """Disable a policy that a cluster with a broken member could never meet."""
        world = self._world
        newest = world.cluster.configurations.newest
        if not world.faults_stopped or not newest.ack.policy.is_on:
            return
        if not world.still_broken & newest.members and not unsatisfiable_reasons(
            newest.ack.policy.requirement, newest
        ):
            return
        for node_id, node in sorted(world.nodes.items()):
            if node.up and not node.paused and world.cluster.nodes[node_id].leader_term:
                # A joint configuration must be left before anything else is changed.
                must_leave = newest.is_joint and not newest.auto_leave
                self._request(
                    node, MembershipChange(leaves=True) if must_leave else MembershipChange(ack=AckPolicy())
                )

    # Observations

    def stepped(self, node: SimNode) -> None:
        """Update the counters after a node's step, once all other checks have run."""
        counts, core = self._world.counts, node.core
        history = self._world.cluster.configurations
        if history.newest_index != self._seen_index:
            memberships = history.since(self._seen_index)
            for before, after in pairwise(memberships):
                self._count(before, after)
            self._seen_index = history.newest_index
        view = node.acks.known
        if view.members:
            self._world.cluster.acks_reported(node.node_id, view)
            counts["acks_known_elsewhere"] += view.leader != node.node_id
        held = self._held.pop(node.node_id, 0)
        if held and core.commit_index >= held:
            counts["gates_lifted"] += 1
        leadership = core.leadership
        if leadership is not None and core.membership.effective.ack.gates_commits:
            majority_index = leadership.quorum_commit_index()
            if majority_index > core.commit_index:
                counts["commits_held"] += not held
                self._held[node.node_id] = majority_index

    def _count(self, before: Membership, after: Membership) -> None:
        counts = self._world.counts
        counts["policies_set"] += before.ack.policy != after.ack.policy
        counts["labels_set"] += before.labels != after.labels
        if before.ack.policy == after.ack.policy and before.ack.state is not after.ack.state:
            name = {
                AckState.DEGRADED: "ack_degrades",
                AckState.RECOVERING: "ack_recoveries",
                AckState.SYNC: "ack_returns",
            }
            counts[name[after.ack.state]] += 1


def _has_policy(change: MembershipChange, membership: Membership) -> bool:
    if change.leaves:
        return not membership.is_joint
    is_labelled = all((member, labels) in membership.labels or not labels for member, labels in change.labels)
    return is_labelled and (change.ack is None or change.ack == membership.ack.policy)
