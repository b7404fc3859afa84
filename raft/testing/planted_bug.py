"""Describes a bug that a simulation plants in the real code. planted_bugs/catalog.py lists them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

from raft.core.raft import Raft
from raft.runtime.node import Node
from raft.semisync.tracker import AckTracker
from raft.testing.faults.profile import Profile

Conditions: TypeAlias = Callable[[Profile, Random], Profile]
"""Changes a seed's profile so that the run often meets what a rare bug needs."""


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """A subclass with one mistake in place of the core, the node or the ack tracker."""

    name: str
    raft: type[Raft] = Raft
    direct: frozenset[str] = frozenset()
    """Invariants that check for the bug directly. Without them the simulator must still find the bug by
    its consequences, since nobody has written an invariant for the next unknown bug."""
    node: type[Node] = Node
    traps: tuple[int, ...] = ()
    """Numbers in tests/raft/known-bugs.md."""
    conditions: Conditions | None = None
    tracker: type[AckTracker] = AckTracker

    @property
    def about(self) -> str:
        """The docstring of the class with the mistake, in one line."""
        classes = {AckTracker: self.tracker, Node: self.node}
        planted = next((other for real, other in classes.items() if other is not real), self.raft)
        return " ".join((planted.__doc__ or "").split())


NO_BUG = PlantedBug("none")
