"""Shrinks a failing run: fewer steps, fewer kinds of faults and fewer clients, as long as it fails in
the same way.

This is delta debugging (Zeller, Hildebrandt 2002) over the parts of a seed's profile. It tries them one by
one, since few of them matter, and the number of runs is limited. To fail in the same way means to violate the
same invariant; the numbers may differ. The smaller run may show another bug, but it does show a bug.
"""

from dataclasses import replace

from raft.testing.faults.parts import parts_of
from raft.testing.simulator import ACTIONS_PER_STEP, Result
from tests.raft_simulator.case import Case

RUNS_MAX = 60
"""Limit of runs for one failing seed."""

SHORTER = (0.5, 0.75)
"""Shares of the steps that are tried for a run that fails only after its steps are over."""


def minimise(case: Case, result: Result, runs_max: int = RUNS_MAX) -> tuple[Case, Result]:
    """Return the smallest case that was found to fail as `result` of `case` does, and its result."""
    return _Search(case, result, runs_max).run()


class _Search:
    def __init__(self, case: Case, result: Result, runs_max: int) -> None:
        self._best, self._result = case, result
        self._runs_left = runs_max
        self._kind = result.violation

    def run(self) -> tuple[Case, Result]:
        self._cut_after_violation()
        is_smaller = True
        while is_smaller and self._runs_left:
            is_smaller = self._leave_out_parts()
            is_smaller |= self._shorten()
        return self._best, self._result

    def _leave_out_parts(self) -> bool:
        """Try the run without each part. Returns whether one of them was not needed."""
        is_smaller = False
        for name in parts_of(self._best.simulation().profile):
            if name not in self._best.without:
                is_smaller |= self._try(replace(self._best, without=(*self._best.without, name)))
        return is_smaller

    def _shorten(self) -> bool:
        is_shorter = False
        for share in SHORTER:
            is_shorter |= self._try(replace(self._best, steps=max(1, int(self._best.steps * share))))
        return is_shorter

    def _try(self, case: Case) -> bool:
        if not self._runs_left or case == self._best:
            return False
        self._runs_left -= 1
        result = case.run()
        if result.violation != self._kind:
            return False
        self._best, self._result = case, result
        self._cut_after_violation()
        return True

    def _cut_after_violation(self) -> None:
        """Drop the steps after the violation."""
        steps = -(-self._result.step // ACTIONS_PER_STEP)
        if 0 < steps < self._best.steps:
            self._best = replace(self._best, steps=steps)
