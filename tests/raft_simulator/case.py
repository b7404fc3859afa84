"""One run as plain values, which can be sent to another process and written on a command line."""

from dataclasses import dataclass
from random import Random

from raft.testing.simulator import STEPS, Result, Simulation
from raft.testing.world.interface import Trace
from tests.raft_simulator.planted_bugs.catalog import PLANTED_BUGS


@dataclass(frozen=True, slots=True)
class Case:
    """Everything that decides a run. `indirect`: without the invariants that check for the planted bug
    directly. `without`: parts of the seed's profile that are left out (faults/parts.py)."""

    seed: int
    steps: int = STEPS
    bug: str = ""
    indirect: bool = False
    without: tuple[str, ...] = ()

    def simulation(self, trace: Trace | None = None) -> Simulation:
        bug = PLANTED_BUGS[self.bug] if self.bug else None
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

    def run(self) -> Result:
        return self.simulation().run()

    @property
    def arguments(self) -> str:
        """Arguments with which the command line reproduces this run."""
        text = f"--seed {self.seed}"
        if self.steps != STEPS:
            text += f" --steps {self.steps}"
        if self.bug:
            text += f" --plant {self.bug}" + (" --indirect" if self.indirect else "")
        if self.without:
            text += f" --without {','.join(self.without)}"
        return text
