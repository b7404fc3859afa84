"""Random steps over 3 and 5 cores. helpers/chaos.py says what is checked after each step."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.raft.core.helpers.chaos import OPERATIONS, WEIGHTS, Chaos
from tests.support.seeds import run_until_enough

STEPS = st.lists(st.tuples(st.sampled_from(OPERATIONS), st.integers(0, 2**16)), min_size=30, max_size=200)


@given(st.sampled_from([3, 5]), st.integers(0, 1000), st.booleans(), STEPS)
@settings(suppress_health_check=list(HealthCheck))
def test_safety_during_random_steps_and_progress_afterwards(
    size: int, seed: int, careful: bool, steps: list[tuple[str, int]]
) -> None:
    chaos = Chaos(size, seed, pre_vote=careful, check_quorum=careful)
    for operation, number in steps:
        chaos.act(operation, number)
    chaos.calm()


@pytest.mark.parametrize("case", range(12))
def test_long_runs(case: int) -> None:
    """Longer runs than hypothesis makes, with dozens of elections, truncations and commits."""

    def run(seed):
        chaos = Chaos(3 if case % 3 else 5, seed, pre_vote=case % 2, check_quorum=case % 4 < 2)
        return {**chaos.run_long(seed, WEIGHTS), "reads": chaos.reads_served}

    run_until_enough(run, case, commits=100, leaders=5, reads=10)
