"""Operators of clusters of real nodes: each calls raft.Node, as a user does, and checks the
answers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from raft.core.errors import ChangeRefused, NotLeader, OutcomeUnknown, Stopping, TransferFailed
from raft.core.types import Membership, MembershipChange, NodeId
from raft.runtime.membership.members import encode_details
from raft.testing.actors.ack_operator import AckOperator
from raft.testing.actors.membership_operator import Operator
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.node import SimNode
from raft.testing.nodes.settings import peer_url
from raft.testing.runtime.node import RuntimeNode
from raft.testing.runtime.replaced_disks import cut_off, is_grown
from raft.testing.world.event_loop import TICK_S
from raft.testing.world.interface import World

EXPECTED_ERRORS = (ChangeRefused, NotLeader, OutcomeUnknown, Stopping, TransferFailed)
"""How a change or a transfer may fail."""


class PendingRequests:
    """An operator's requests that have not been answered. Sometimes the operator gives one up."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random

    def timeout_s(self) -> float:
        ticks = self._world.profile.core.election_timeout_ticks
        return TICK_S * ticks * (0.2 + 5 * self._random.random())

    def change(
        self,
        node: RuntimeNode,
        change: MembershipChange,
        count: str,
        is_fulfilled: Callable[[Membership], bool],
    ) -> None:
        """Ask for `change`. If the node says that it is done, it must be committed. `count` counts
        refusals."""
        self.begin(
            node,
            count,
            lambda: node.node._running().change_membership(change, self.timeout_s()),
            partial(self._changed, node, change, is_fulfilled),
        )

    def begin(
        self,
        node: RuntimeNode,
        count: str,
        call: Callable[[], asyncio.Future[Any]],
        done: Callable[[], None],
    ) -> None:
        """Make a call inside the process of `node`, and run `done` if it succeeds."""
        try:
            future = call()
        except EXPECTED_ERRORS as error:
            self._refused(count, node, error)
        else:
            if self._random.random() < 0.1:
                node.loop.call_later(self._random.random() * self.timeout_s(), future.cancel)
            future.add_done_callback(partial(self._answered, node, count, done))

    def _answered(
        self, node: RuntimeNode, count: str, done: Callable[[], None], future: asyncio.Future[Any]
    ) -> None:
        if future.cancelled() or node.loop.is_dead:
            return
        error = future.exception()
        if error is None:
            done()
        elif isinstance(error, EXPECTED_ERRORS):
            self._refused(count, node, error)
        else:
            raise error

    def _refused(self, count: str, node: RuntimeNode, error: Exception) -> None:
        self._world.counts[count] += 1
        self._world.note(node.node_id, "refuses: {}", error)

    def _changed(
        self, node: RuntimeNode, change: MembershipChange, is_fulfilled: Callable[[Membership], bool]
    ) -> None:
        """The node says that a change is done: some committed configuration must have it."""
        world = self._world
        world.counts["changes_told_of"] += 1
        world.note(node.node_id, "says that it is done: {}", change)
        if not any(is_fulfilled(membership) for membership in world.cluster.configurations.since(0)):
            raise Violation(
                "changes_are_told_of_when_done", f"node {node.node_id}: {change} is not committed"
            )


class RuntimeOperator(Operator):
    """Changes members and leaders. What it asks for, and when, is inherited."""

    def __init__(self, world: World, begin: Callable[[NodeId], None], end: Callable[[NodeId], None]) -> None:
        super().__init__(world, begin, end)
        self._requests = PendingRequests(world, self._random)

    def _ask(self, node: SimNode, change: MembershipChange) -> None:
        assert isinstance(node, RuntimeNode)
        known = node.core.membership.effective.members
        added = sorted((change.voters | change.learners) - known)
        details = tuple((node_id, encode_details((peer_url(node_id),))) for node_id in added)
        change = replace(change, details=details)
        node.loop.post(self._requests.change, node, change, "changes_refused", partial(_has_members, change))

    def _hand_over(self, node: SimNode, target: NodeId) -> None:
        assert isinstance(node, RuntimeNode)
        node.loop.post(self._begin_transfer, node, target)

    def _begin_transfer(self, node: RuntimeNode, target: NodeId) -> None:
        requests = self._requests
        transfer = node.node.transfer_leadership(target, timeout_s=requests.timeout_s())
        requests.begin(node, "transfers_refused", lambda: node.loop.create_task(transfer), lambda: None)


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


class GrowthOperator(RuntimeOperator):
    """Adds one voter after the other to a cluster that begins with one member. It stops that first member
    before, so that its disk can be copied, and again and again afterwards, often while it cannot reach the
    others."""

    def _change(self) -> None:
        first = self._world.nodes[min(self._world.cluster.initial.voters)]
        assert isinstance(first, RuntimeNode)
        if is_grown(self._world):
            if first.up and first.replaced_disks.may_change():
                cut_off(self._world, first.node_id, self._random.choice((0, 10, 100)) * self._random.random())
                first.stop()
        elif first.replaced_disks.has_copy or not self._world.profile.older_disks:
            super()._change()
        else:
            first.stop()

    def _draw(self, view: Membership) -> MembershipChange:
        if view.is_joint:
            return MembershipChange(leaves=True)
        return MembershipChange(voters=frozenset(self._fresh(view)[:1]), is_strict=False)


class RuntimeAckOperator(AckOperator):
    """Sets ack policies and labels."""

    def __init__(self, world: World, seed: int) -> None:
        super().__init__(world, seed)
        self._requests = PendingRequests(world, self._random)

    def _want(self) -> None:
        """Do nothing: a real node asks for acknowledgements itself when a write waits for them."""

    def _ask(self, node: SimNode, change: MembershipChange) -> None:
        self._world.counts["policies_asked"] += 1
        self._world.note(node.node_id, "is asked for the ack policy {}, labels {}", change.ack, change.labels)
        assert isinstance(node, RuntimeNode)
        node.loop.post(self._requests.change, node, change, "policies_refused", partial(_has_policy, change))


def _has_policy(change: MembershipChange, membership: Membership) -> bool:
    if change.leaves:
        return not membership.is_joint
    is_labelled = all((member, labels) in membership.labels or not labels for member, labels in change.labels)
    return is_labelled and (change.ack is None or change.ack == membership.ack.policy)
