"""The interfaces through which nodes, clients and faults use the simulation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Protocol

from raft.core.messages import Message
from raft.core.types import Entry, LogIndex, NodeId, Term
from raft.runtime.state_machine import SnapshotMachine, SnapshotSource, StateMachine
from raft.testing.checkers.cluster import Cluster
from raft.testing.checkers.linearizability import AnswerChecker
from raft.testing.faults.profile import Profile
from raft.testing.planted_bug import PlantedBug
from raft.testing.world.clock import Time, VirtualClock
from raft.testing.world.network import VirtualNetwork

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode


class Trace(Protocol):
    """Receives a run's events for a human-readable trace."""

    def event(self, now: Time, node_id: NodeId, text: str) -> None: ...

    def message(self, now: Time, verb: str, message: Message) -> None: ...


class Application(Protocol):
    """The replicated application: all nodes' state machines, and their expected contents."""

    is_durable: bool
    """Whether a flushed state always survives. If not, it may be lost whenever the log can rebuild it."""
    can_snapshot: bool
    """Whether the machines are SnapshotMachines."""

    def open_machine(self, node_id: NodeId) -> StateMachine:
        """Open the node's machine from its disk."""

    def lose_state(self, node_id: NodeId) -> None:
        """Wipe the disk of the node's machine, while the node is down."""

    def check_state(self, node_id: NodeId, machine: StateMachine, description: str) -> None:
        """Raise Violation unless the machine has the expected state for its applied index. `description`
        explains how the machine reached that state."""

    def crashed(self, node_id: NodeId) -> None:
        """Handle a crash of the node's process between two calls to its machine."""

    def check_applied(
        self, node_id: NodeId, machine: StateMachine, entries: Sequence[Entry], results: Sequence[object]
    ) -> None:
        """Raise Violation unless `results` are correct for the commands among `entries`."""

    def open_snapshot(self, node_id: NodeId, machine: SnapshotMachine) -> SnapshotSource: ...

    def read(self, machine: StateMachine, key: int) -> int:
        """Answer a client's read."""


class World(Protocol):
    """The simulation, as its nodes, clients and faults see it."""

    bug: PlantedBug
    profile: Profile
    clock: VirtualClock
    network: VirtualNetwork
    application: Application
    cluster: Cluster
    answers: AnswerChecker
    counts: Counter[str]
    trace: Trace | None
    nodes: dict[NodeId, SimNode]
    faults_stopped: bool
    """True in the liveness phase, in which clients also wait longer."""

    @property
    def still_broken(self) -> frozenset[NodeId]:
        """Nodes that stay broken in the liveness phase (faults/lasting.py), and are exempt from its
        checks."""

    def split_random(self) -> Random:
        """Return a new random generator, so that components do not affect each other's draws."""

    def send(self, message: Message) -> None:
        """Hand a message to the network."""

    def stepped(
        self, node: SimNode, term: Term, leads: bool, commit_index: LogIndex, last_index: LogIndex
    ) -> None:
        """Check everything that may have changed in a node's step."""

    def critical_moment(self, node: SimNode) -> None:
        """Record a moment at which a crash of `node` is likely to expose bugs."""

    def process_ended(self, node: SimNode) -> None:
        """Record that `node`'s process exited. Other nodes may notice."""

    def restart_later(self, node: SimNode) -> None: ...

    def note(self, node_id: NodeId, text: str, *arguments: object) -> None:
        """Write an event to the trace, if there is one. `text` is a format string, and node 0 is the world
        itself."""
