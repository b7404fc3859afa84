"""Describes a bug that a simulation plants in the real code. planted_bugs/catalog.py lists them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TypeAlias

from raft.core.raft import Raft
from raft.semisync.tracker import AckTracker
from raft.testing.faults.profile import Profile
from raft.testing.nodes.core_node import CoreNode

Conditions: TypeAlias = Callable[[Profile, Random], Profile]
"""Changes a seed's profile so that the run often meets what a rare bug needs."""


def one_line(described: type) -> str:
    return " ".join((described.__doc__ or "").split())


@dataclass(frozen=True, slots=True)
class CoreBug:
    """A bug in the core, in the ack tracker, or in how a CoreNode uses the log and the state machine."""

    name: str
    raft: type[Raft]
    direct: frozenset[str] = frozenset()
    """Invariants that check for the bug directly. Without them the simulator must still find the bug by
    its consequences, since nobody has written an invariant for the next unknown bug."""
    node: type[CoreNode] = CoreNode
    traps: tuple[int, ...] = ()
    """Numbers in tests/raft/known-bugs.md."""
    conditions: Conditions | None = None
    tracker: type[AckTracker] = AckTracker

    @property
    def about(self) -> str:
        if self.tracker is not AckTracker:
            return one_line(self.tracker)
        return one_line(self.raft if self.node is CoreNode else self.node)
