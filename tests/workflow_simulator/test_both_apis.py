"""The simulator's programs do the same with the blocking API as with the async one, under the same faults."""

import pytest

from tests.workflow_simulator.blocking import blocking_workers, common_programs
from tests.workflow_simulator.simulation import simulate

COMPUTING_S = 0.05
"""Longer than a request, and than most steps."""


def seeds(quick, slow):
    return pytest.mark.parametrize(
        "seed", [*range(quick), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(quick, slow))]
    )


@pytest.mark.slow
@seeds(5, 30)
def test_both_apis_have_the_same_effects_and_results(seed):
    """The trace has each entry, attempt, effect and suspension, and what the callers get."""
    with common_programs():
        expected = simulate(seed)
        with blocking_workers():
            found = simulate(seed)
    assert found.violation is None
    assert found.trace == expected.trace


@pytest.mark.sampled(cases=1)
@seeds(3, 20)
def test_threads_that_compute_break_no_invariant(seed):
    """Among other checks, the async function must replay each prefix of the blocking one's journals."""
    with common_programs(), blocking_workers(computing_s=COMPUTING_S):
        assert simulate(seed).violation is None
