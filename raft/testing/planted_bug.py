"""Describes a bug that a simulation plants in the real code. See tests/raft_simulator/planted_bugs."""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from raft.core.acks.tracker import AckTracker
from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.runtime.node import Node
from raft.testing.faults.profile import Profile

type Conditions = Callable[[Profile, Random], Profile]
"""Adjusts a seed's profile so that the conditions for a rare bug occur often."""


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """A mutation: a subclass with one bug, which replaces the node or a class of the core."""

    name: str
    raft: type[Raft] = Raft
    direct: frozenset[str] = frozenset()
    """Invariants that check for the bug directly. Without them the simulator must still find the bug by
    its consequences, since the next unknown bug will have no dedicated invariant."""
    node: type[Node] = Node
    traps: tuple[int, ...] = ()
    """The entries of tests/raft/known-bugs.md that this bug reproduces."""
    conditions: Conditions | None = None
    tracker: type[AckTracker] = AckTracker
    raw_node: type[RawNode] = RawNode

    @property
    def about(self) -> str:
        """The docstring of the buggy class, on one line."""
        classes = {AckTracker: self.tracker, RawNode: self.raw_node, Node: self.node}
        planted = next((other for real, other in classes.items() if other is not real), self.raft)
        return " ".join((planted.__doc__ or "").split())


NO_BUG = PlantedBug("none")
