"""Simulated reports of refused connections, both for dead processes and as false positives (ADR 0013).

When a process exits, each connected member may have a connection refused: immediately, late, or never, as
when the whole machine is gone. A process that has restarted by then is not reported. Sometimes a live
process, usually the leader, is falsely reported to one member, or to several at the same moment.

These faults are drawn separately from the rest of a seed's profile, so they do not affect seeds without them.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from raft.core.types import NO_NODE, NodeId, Term
from raft.testing.faults.injector import repeat
from raft.testing.world.clock import TICK
from raft.testing.world.interface import World

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode

REFUSALS_SHARE = 0.4
"""Share of the seeds that have refusals."""

LATE_TICKS_MAX = 3


class Refusals:
    """Reports refused connections, and counts the elections that follow."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._random = random = Random(f"refusals of {seed}")
        is_on = random.random() < REFUSALS_SHARE and world.profile.refusals
        self._report_probability = random.choice((0.5, 1.0)) if is_on else 0.0
        """Probability that a linked member notices a process exit."""
        self._false_positive_ticks = random.choice((0.0, 20.0, 60.0)) if is_on else 0.0
        self._suspicions: dict[NodeId, tuple[Term, NodeId, int]] = {}
        """Members that suspect their leader: the term, the leader, and the leader's `generation`."""

    def start(self) -> None:
        repeat(self._world, self._random, self._false_positive_ticks, self._report_false_positive)

    def process_ended(self, node_id: NodeId) -> None:
        """Schedule the reports by which other members notice that a process exited."""
        world, random = self._world, self._random
        if not self._report_probability:
            return
        for node in self._others(node_id):
            if random.random() < self._report_probability:
                # Most notice at the same moment, which splits votes.
                delay = random.randrange(LATE_TICKS_MAX * TICK) if random.random() < 0.3 else TICK // 20
                world.clock.call_later(delay, self._notify_of_exit, node, node.generation, node_id)

    def _notify_of_exit(self, node: SimNode, generation: int, node_id: NodeId) -> None:
        exited = self._world.nodes.get(node_id)
        if node.generation == generation and (exited is None or not exited.up):
            self._notify(node, node_id)

    def _report_false_positive(self) -> None:
        world, random = self._world, self._random
        suspect = random.choice(sorted(world.nodes))
        leaders = [node_id for node_id in sorted(world.nodes) if world.cluster.nodes[node_id].leader_term]
        if leaders and random.random() < 0.8:
            suspect = random.choice(leaders)
        others = self._others(suspect)
        for node in random.sample(others, min(len(others), random.choice((1, 1, 2, 4)))):
            is_false_positive = world.nodes[suspect].up
            world.counts["refusals_wrong"] += self._notify(node, suspect) and is_false_positive

    def _notify(self, node: SimNode, node_id: NodeId) -> bool:
        world = self._world
        network, observer = world.network, node.node_id
        if (
            not node.up
            or node.paused
            or network.is_cut(observer, node_id)
            or network.is_cut(node_id, observer)
        ):
            return False
        world.counts["refusals_reported"] += 1
        world.note(observer, "is refused a connection by node {}", node_id)
        if node.core.leader == node_id != NO_NODE:
            world.counts["leaders_suspected"] += 1
            leader = world.nodes.get(node_id)
            self._suspicions[observer] = (
                node.core.term,
                node_id,
                leader.generation if leader is not None else 0,
            )
        node.transport.connection_refused(node_id)
        return True

    def on_leader_step(self, node_id: NodeId, term: Term) -> None:
        """Count an election that may have been triggered by a suspected leader failure."""
        suspicion = self._suspicions.pop(node_id, None)
        if suspicion is None or term != suspicion[0] + 1:
            return
        leader = self._world.nodes.get(suspicion[1])
        is_alive = leader is not None and leader.up and leader.generation == suspicion[2]
        self._world.counts["failovers_wrong" if is_alive else "failovers_by_refusal"] += 1

    def _others(self, node_id: NodeId) -> list[SimNode]:
        nodes = self._world.nodes
        return [nodes[other] for other in sorted(nodes) if other != node_id and nodes[other].up]
