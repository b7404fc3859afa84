"""The simulator of simulator.py with the real runtime: every node is a raft.Node.

Clients, faults, checkers and both phases are the same. The seed's profile is changed to fit the contract of a
Transport: no message arrives twice, and messages from one sender arrive in order. All messages pass through
the wire format. Besides crashing, nodes are also stopped gracefully.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from random import Random

from raft.core.raft import Raft
from raft.core.types import NodeId
from raft.runtime.membership.members import initial_membership
from raft.runtime.node import Node
from raft.semisync.tracker import AckTracker
from raft.testing.actors.ack_operator import AckOperator
from raft.testing.actors.clients import Client
from raft.testing.checkers.configurations import ConfigurationHistory
from raft.testing.checkers.linearizability import Operation
from raft.testing.faults.injector import repeat
from raft.testing.faults.parts import STOPS
from raft.testing.faults.profile import Profile, draw_profile, grows_from_one
from raft.testing.nodes.node import SimNode
from raft.testing.nodes.settings import initial_members
from raft.testing.runtime.node import RuntimeNode
from raft.testing.runtime.operators import GrowthOperator, RuntimeAckOperator, RuntimeOperator
from raft.testing.simulator import LIVENESS_STEPS_MAX, STEPS, Result, Simulation
from raft.testing.world.clock import TICK
from raft.testing.world.interface import Trace

LATE_SHARE = 0.3
LATE_TICKS_MAX = 100
"""Share of nodes that start for the first time later than others, and how much later."""

GROWN_SHARE = 0.4
"""Share of the seeds with replaced disks whose clusters begin with one member."""

STEPS_FACTOR = 3
"""Clock actions for each one of the other simulator: here a write takes a round of the event loop, a job, a
report and another round."""


def as_transport(profile: Profile) -> Profile:
    """Return `profile` with a network as a Transport has it: nothing arrives twice, and one sender's messages
    arrive in order."""
    return replace(profile, network=replace(profile.network, duplicate=0.0, in_order=True), codec=True)


def runtime_profile(seed: int) -> Profile:
    """Return the profile that `seed` draws for real nodes."""
    # Drawn as Simulation draws it, so that a seed has the same faults in both.
    random = Random(seed)
    profile = draw_profile(Random(random.getrandbits(64)))
    snapshots = profile.snapshots
    if random.random() < 0.5:
        # Snapshots that break off are resumed: they have many chunks, and neither side forgets them soon.
        snapshots = replace(
            snapshots, chunk_bytes=8, break_piece=random.choice((0.03, 0.1)), keep_ticks_max=40.0
        )
    profile = as_transport(replace(profile, snapshots=snapshots))
    grows = profile.older_disks and random.random() < GROWN_SHARE
    return grows_from_one(profile, random) if grows else profile


class RuntimeSimulation(Simulation):
    """Runs one seed with real nodes."""

    liveness_steps_max = LIVENESS_STEPS_MAX * STEPS_FACTOR
    sees_stalls = True

    def __init__(
        self,
        seed: int,
        *,
        steps: int = STEPS,
        node_class: type[Node] = Node,
        make_core: type[Raft] = Raft,
        make_tracker: type[AckTracker] = AckTracker,
        ignored: frozenset[str] = frozenset(),
        trace: Trace | None = None,
        profile: Profile | None = None,
        without: Sequence[str] = (),
    ) -> None:
        """`node_class` and `make_*`: classes with a planted bug. The rest is as for Simulation."""
        self._node_class = node_class
        self._make_core = make_core
        self._made: list[RuntimeNode] = []
        super().__init__(
            seed,
            steps=steps * STEPS_FACTOR,
            ignored=ignored,
            trace=trace,
            profile=as_transport(profile or runtime_profile(seed)),
            without=without,
        )
        self.make_tracker = make_tracker
        self._stops_at_all = STOPS not in without
        self._stops = self.split_random()
        # In real clusters the configuration at index 0 has addresses.
        cluster = self.cluster
        cluster.initial = initial_membership(initial_members(cluster.initial.voters))
        cluster.configurations = ConfigurationHistory(cluster.initial)
        for node_id in sorted(cluster.initial.voters):
            cluster.join(node_id)
        if self._operator is not None:
            only_grows = self.profile.membership.only_grows
            operator = GrowthOperator if only_grows else RuntimeOperator
            self._operator = operator(self, self._add_node, self._remove_node)

    def _make_node(self, node_id: NodeId) -> SimNode:
        voters = self.cluster.initial.voters
        node = RuntimeNode(self, node_id, voters, self._make_core, self._node_class)
        self._made.append(node)
        return node

    def _make_ack_operator(self) -> AckOperator | None:
        return RuntimeAckOperator(self, self.seed) if self.profile.has_ack_operator else None

    def _make_client(self, number: int) -> Client:
        return RuntimeClient(self, number)

    def run(self) -> Result:
        with _logs_into_trace(self):
            result = super().run()
            told: list[str] = []
            for node in self._made:
                told += node.release()
        if told and not result.violation:
            result.violation, result.detail = "no_error_is_lost", told[0]
        return result

    def _safety_phase(self) -> None:
        mean_ticks = self._stops.choice((0.0, 20.0, 60.0))
        if self._stops_at_all:
            repeat(self, self._stops, mean_ticks, self._stop_one)
        super()._safety_phase()

    def _start_first(self, node: SimNode) -> None:
        profile = self.profile
        if profile.older_disks and profile.membership.is_fixed and self._stops.random() < LATE_SHARE:
            self.counts["late_starts"] += 1
            self.clock.call_later(self._stops.randrange(LATE_TICKS_MAX * TICK), node.start)
        else:
            node.start()

    def _check_final_states(self) -> None:
        super()._check_final_states()
        # An error that nobody retrieved is reported when its future is collected.
        gc.collect()

    def _stop_one(self) -> None:
        node = self.nodes[self._stops.choice(sorted(self.nodes))]
        assert isinstance(node, RuntimeNode)
        node.stop()


class RuntimeClient(Client):
    """A client that understands when a node refuses a call."""

    def refused(self, operation: Operation) -> None:
        """The node refused the call: it certainly had no effect."""
        if operation is self._open:
            self._lost(operation, certain=True)


class _TraceHandler(logging.Handler):
    def __init__(self, world: Simulation) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        loop = asyncio._get_running_loop()
        for node in self._world.nodes.values():
            if not isinstance(node, RuntimeNode) or not hasattr(node, "loop"):
                continue  # not started yet
            if node.loop is loop and not node.loop.is_dead:
                self._world.note(node.node_id, "  logs: {}", record.getMessage())


@contextmanager
def _logs_into_trace(world: Simulation) -> Iterator[None]:
    """Write the library's log messages into the trace, and nowhere else."""
    logger = logging.getLogger("raft")
    before = logger.level, logger.propagate, logger.handlers[:]
    logger.setLevel(logging.INFO if world.trace is not None else logging.CRITICAL + 1)
    logger.propagate = False
    logger.handlers[:] = [_TraceHandler(world)]
    try:
        yield
    finally:
        logger.setLevel(before[0])
        logger.propagate, logger.handlers[:] = before[1], before[2]


def run_runtime_seed(
    seed: int,
    *,
    steps: int = STEPS,
    node_class: type[Node] = Node,
    make_core: type[Raft] = Raft,
    ignored: frozenset[str] = frozenset(),
) -> Result:
    """Run one seed to its end."""
    return RuntimeSimulation(
        seed, steps=steps, node_class=node_class, make_core=make_core, ignored=ignored
    ).run()
