"""Random seeds find each planted bug, and pass without it."""

from functools import cache

import pytest

from tests.cluster_simulator.planted_bugs import PLANTED_BUGS
from tests.cluster_simulator.simulation import run_seed
from tests.support.seeds import first_violation

run_control = cache(run_seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_planted_bug_is_found(name):
    bug = PLANTED_BUGS[name]
    result = first_violation(bug.run)
    assert "planted_bugs.py" not in result.violation, "the planted code no longer fits the code around it"
    assert "zones: " in result.detail and "phase: healthy" in result.detail
    assert not run_control(result.seed, load=bug.load, **bug.conditions).violation


def test_a_planted_bug_replaces_something_that_exists():
    for bug in PLANTED_BUGS.values():
        assert bug.name in vars(bug.target)
