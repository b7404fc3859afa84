"""One run as plain values, which can be sent to another process and written on a command line."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from raft.core.raft import Raft
from raft.runtime.node import Node
from raft.semisync.tracker import AckTracker
from raft.testing.core_bug import CoreBug
from raft.testing.nodes.core_node import CoreNode
from raft.testing.planted_bugs import catalog
from raft.testing.planted_bugs.joint_consensus import JOINT_BUGS
from raft.testing.runtime.catalog import RUNTIME_BUGS, RuntimeBug
from raft.testing.runtime.simulation import RuntimeSimulation, runtime_profile
from raft.testing.simulator import STEPS, Result, Simulation
from raft.testing.world.interface import Trace

CORE_BUGS = catalog.CORE_BUGS | JOINT_BUGS


def planted_bugs(*, runtime: bool) -> dict[str, str]:
    """Return the names and descriptions of the bugs that can be planted in that simulator."""
    if not runtime:
        return {bug.name: bug.about for bug in CORE_BUGS.values()}
    own = {bug.name: bug.about for bug in RUNTIME_BUGS.values()}
    # Real nodes have the core, so its bugs apply to them. Bugs of CoreNode itself do not.
    in_core = {bug.name: bug.about for bug in CORE_BUGS.values() if bug.node is CoreNode}
    return in_core | own


@dataclass(frozen=True, slots=True)
class Case:
    """Everything that decides a run. `indirect`: without the invariants that check for the planted bug
    directly. `without`: parts of the seed's profile that are left out (faults/parts.py)."""

    seed: int
    steps: int = STEPS
    bug: str = ""
    indirect: bool = False
    runtime: bool = False
    without: tuple[str, ...] = ()

    def simulation(self, trace: Trace | None = None) -> Simulation:
        if self.runtime:
            return self._runtime_simulation(trace)
        bug = CORE_BUGS[self.bug] if self.bug else None
        profile = None
        if bug and bug.conditions:
            profile = bug.conditions(Simulation(self.seed).profile, Random(self.seed))
        return Simulation(
            self.seed,
            steps=self.steps,
            bug=bug,
            ignored=bug.direct if bug and self.indirect else frozenset(),
            trace=trace,
            profile=profile,
            without=self.without,
        )

    def _runtime_simulation(self, trace: Trace | None) -> Simulation:
        bug: CoreBug | RuntimeBug | None = None
        node_class, make_core, make_tracker = Node, Raft, AckTracker
        if self.bug in RUNTIME_BUGS:
            bug = RUNTIME_BUGS[self.bug]
            node_class = bug.node_class
        elif self.bug:
            bug = CORE_BUGS[self.bug]
            make_core, make_tracker = bug.raft, bug.tracker
        profile = runtime_profile(self.seed)
        if bug and bug.conditions:
            profile = bug.conditions(profile, Random(self.seed))
        return RuntimeSimulation(
            self.seed,
            steps=self.steps,
            node_class=node_class,
            make_core=make_core,
            make_tracker=make_tracker,
            ignored=bug.direct if bug and self.indirect else frozenset(),
            trace=trace,
            profile=profile,
            without=self.without,
        )

    def run(self) -> Result:
        return self.simulation().run()

    @property
    def arguments(self) -> str:
        """Arguments with which the command line reproduces this run."""
        text = ("--runtime " if self.runtime else "") + f"--seed {self.seed}"
        if self.steps != STEPS:
            text += f" --steps {self.steps}"
        if self.bug:
            text += f" --plant {self.bug}" + (" --indirect" if self.indirect else "")
        if self.without:
            text += f" --without {','.join(self.without)}"
        return text
