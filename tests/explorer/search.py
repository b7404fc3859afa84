"""Breadth-first search of a model's states, and the replay of a trace."""

import gc
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise

from raft.core.errors import InvariantViolation
from tests.explorer.states import State, StateSpace, Step

STATES_MAX = 5_000_000
"""More than any model has, unless its bounds are widened."""


@dataclass
class Result:
    states: int = 1
    depth: int = 0
    """Every trace of up to this many steps was checked."""
    is_exhausted: bool = False
    """Every reachable state was checked."""
    violation: Exception | None = None
    """A broken property, or anything that the core has raised."""
    trace: list[str] = field(default_factory=list)
    """A shortest trace that ends in the violation."""

    @property
    def verdict(self) -> str:
        if self.violation is not None:
            return f"VIOLATION after {len(self.trace)} steps"
        return "exhausted" if self.is_exhausted else f"stopped at depth {self.depth}"


def explore(
    space: StateSpace,
    states_max: int = STATES_MAX,
    report_progress: Callable[[Result], None] = lambda _: None,
) -> Result:
    """Search until no new state is left, a property is broken, or about `states_max` states are known."""
    try:
        level, result = [space.initial()], Result()
    except InvariantViolation as violation:  # in the prefix
        return Result(violation=violation)
    parents: dict[State, State | None] = {level[0]: None}
    with _only_young_collections():
        while level:
            following = []
            for state in level:
                if result.states >= states_max:
                    return result
                for step in space.steps(state):
                    try:
                        found = space.take(state, step)
                    except Exception as violation:
                        result.violation = violation
                        result.trace = [*map(str, _steps_to(space, state, parents)), str(step)]
                        return result
                    # Losing the messages in flight is no step, so that state has the same depth.
                    while found not in parents:
                        parents[found] = state
                        following.append(found)
                        found = found.drained()
                result.states = len(parents)
            level = following
            result.depth += 1
            report_progress(result)
    result.is_exhausted = True
    return result


@contextmanager
def _only_young_collections() -> Iterator[None]:
    """The collector would scan millions of states again and again. Only the youngest generation has garbage:
    discarded copies of members."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000, 1_000_000, 1_000_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def _steps_to(space: StateSpace, state: State, parents: dict[State, State | None]) -> Iterator[Step]:
    path = [state]
    while (parent := parents[path[-1]]) is not None:
        path.append(parent)
    for before, after in pairwise(reversed(path)):
        for step in space.steps(before):
            found = space.take(before, step)
            if after in (found, found.drained()):
                yield step
                break


def replay(space: StateSpace, trace: Iterable[str]) -> None:
    """Take the steps of `trace`. Skip those that are impossible, since a repaired core may send other
    messages. Raises Violation, and whatever the core raises."""
    state = space.initial()
    for line in trace:
        if not line.startswith(" "):
            state = state.drained()
        step = next((step for step in space.steps(state) if str(step) == line), None)
        if step is not None:
            state = space.take(state, step)
