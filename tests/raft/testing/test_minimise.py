"""A failing run is made smaller, and still fails in the same way."""

import math
from dataclasses import replace

import pytest

from raft.testing.faults.parts import PARTS, parts_of
from raft.testing.simulator import ACTIONS_PER_STEP, Simulation
from tests.raft_simulator.case import Case
from tests.raft_simulator.minimise import minimise

FAILS = Case(0, steps=3000, bug="reply-before-sync")


@pytest.mark.slow
def test_a_failing_run_is_made_smaller_and_fails_in_the_same_way() -> None:
    result = FAILS.run()
    small, how = minimise(FAILS, result)
    assert how.violation == result.violation == small.run().violation
    assert small.steps < FAILS.steps / 4
    left = parts_of(small.simulation().profile)
    assert len(left) < len(parts_of(FAILS.simulation().profile)) / 2
    # Nothing that remains can be left out.
    for name in left:
        assert replace(small, without=(*small.without, name)).run().violation != result.violation


def test_the_number_of_runs_is_limited() -> None:
    result = FAILS.run()
    small, _ = minimise(FAILS, result, runs_max=0)
    assert small == replace(FAILS, steps=math.ceil(result.step / ACTIONS_PER_STEP)) and small.run() == result


@pytest.mark.slow
def test_parts_left_out_do_not_happen() -> None:
    result = Simulation(3, steps=2000, without=tuple(PARTS)).run()
    counts = result.counts
    assert result.violation == "" and counts["writes_acknowledged"]
    for name in (
        "crashes",
        "stops",
        "partitions",
        "pauses",
        "disk_stalls",
        "disk_errors",
        "messages_dropped",
        "changes_asked",
    ):
        assert counts[name] == 0, name
