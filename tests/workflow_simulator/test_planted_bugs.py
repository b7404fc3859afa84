"""Random seeds find each planted bug, and pass without it."""

import re

import pytest

from tests.support.last_hits import last_hit_first, note_hit
from tests.workflow_simulator.plants import PLANTS
from tests.workflow_simulator.simulation import Simulation, simulate

SEEDS_MAX = 5_000
"""A test stops at the first finding, and skips the seeds that lack what its bug needs."""

passed = set()
"""The seeds that have run without a bug, with their conditions."""


def _seeds_with(patterns):
    for seed in last_hit_first(range(SEEDS_MAX)):
        simulation = Simulation(seed)
        text = repr(
            (simulation.history.programs, simulation.settings, {"outbox": bool(simulation.outbox.gids)})
        )
        if all(re.search(pattern, text) for pattern in patterns):
            yield seed


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    bug = PLANTS[name]
    with bug():
        results = ((seed, simulate(seed, **bug.conditions).violation) for seed in _seeds_with(bug.patterns))
        seed, violation = next(each for each in results if each[1])
    assert not re.search("(Attribute|Name|Type)Error", violation.text), "the planted code no longer fits"
    control = seed, repr(bug.conditions)
    assert control in passed or simulate(seed, **bug.conditions).violation is None
    passed.add(control)
    note_hit(seed)
