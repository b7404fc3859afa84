"""An operator's calls to raft.Node, and the validation of their results."""

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from raft.core.errors import ChangeRefused, NotLeader, OutcomeUnknown, Stopping, TransferFailed
from raft.core.types import Membership, MembershipChange
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.node import SimNode
from raft.testing.world.event_loop import TICK_S
from raft.testing.world.interface import World

EXPECTED_ERRORS = (ChangeRefused, NotLeader, OutcomeUnknown, Stopping, TransferFailed)
"""The errors with which a change or a transfer may legitimately fail."""


class PendingRequests:
    """An operator's pending requests, some of which it cancels at random."""

    def __init__(self, world: World, random: Random) -> None:
        self._world = world
        self._random = random

    def timeout_s(self) -> float:
        ticks = self._world.profile.core.election_timeout_ticks
        return TICK_S * ticks * (0.2 + 5 * self._random.random())

    def draw_node(self, leader_share: float) -> SimNode | None:
        """Draw a running node to ask: with the probability `leader_share` a leader, if there is one."""
        world, random = self._world, self._random
        nodes = [node for _, node in sorted(world.nodes.items()) if node.up and not node.paused]
        leaders = [node for node in nodes if world.cluster.nodes[node.node_id].leader_term]
        candidates = leaders if leaders and random.random() < leader_share else nodes
        return random.choice(candidates) if candidates else None

    def change(
        self,
        node: SimNode,
        change: MembershipChange,
        counter: str,
        is_fulfilled: Callable[[Membership], bool],
    ) -> None:
        """Request `change`, and check that it is committed if it succeeds. `counter` names the refusal
        counter."""
        self.begin(
            node,
            counter,
            lambda: node.node._running().change_membership(change, self.timeout_s()),
            partial(self._check_change_committed, node, change, is_fulfilled),
        )

    def begin(
        self,
        node: SimNode,
        counter: str,
        call: Callable[[], asyncio.Future[Any]],
        on_success: Callable[[], None],
    ) -> None:
        """Make a call inside `node`'s process, and run `on_success` if it succeeds."""
        try:
            future = call()
        except EXPECTED_ERRORS as error:
            self._record_refusal(counter, node, error)
        else:
            if self._random.random() < 0.1:
                node.loop.call_later(self._random.random() * self.timeout_s(), future.cancel)
            future.add_done_callback(partial(self._on_answer, node, counter, on_success))

    def _on_answer(
        self, node: SimNode, counter: str, on_success: Callable[[], None], future: asyncio.Future[Any]
    ) -> None:
        if future.cancelled() or node.loop.is_dead:
            return
        error = future.exception()
        if error is None:
            on_success()
        elif isinstance(error, EXPECTED_ERRORS):
            self._record_refusal(counter, node, error)
        else:
            raise error

    def _record_refusal(self, counter: str, node: SimNode, error: Exception) -> None:
        self._world.counts[counter] += 1
        self._world.note(node.node_id, "refuses: {}", error)

    def _check_change_committed(
        self, node: SimNode, change: MembershipChange, is_fulfilled: Callable[[Membership], bool]
    ) -> None:
        """Check that a committed configuration includes a change that the node reported as done."""
        world = self._world
        world.counts["changes_confirmed"] += 1
        world.note(node.node_id, "reports a completed change: {}", change)
        if not any(is_fulfilled(membership) for membership in world.cluster.configurations.since(0)):
            raise Violation(
                "changes_are_told_of_when_done", f"node {node.node_id}: {change} is not committed"
            )
