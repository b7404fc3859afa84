"""Refused connections in the simulator, of processes that are gone and of some that are not."""

from dataclasses import replace
from functools import partial

import pytest

from raft.testing.simulator import Simulation
from tests.support.seeds import run_seed, safe_runs


@pytest.mark.slow
def test_refusals_replace_leaders_that_are_gone_and_some_that_are_not() -> None:
    assert any(
        run.counts["refusals_reported"] > run.counts["refusals_wrong"] > 0
        and run.counts["leaders_suspected"] > run.counts["failovers_by_refusal"] > 0
        for run in safe_runs(partial(run_seed, steps=3000))
    )


@pytest.mark.slow
def test_refusals_can_be_left_out() -> None:
    seed = next(
        run.seed for run in safe_runs(partial(run_seed, steps=1000)) if run.counts["refusals_reported"]
    )
    run = Simulation(seed, without=("refusals",), steps=1000)
    assert run.profile == replace(Simulation(seed).profile, refusals=False)
    assert run.run().counts["refusals_reported"] == 0
