"""Mutation tests: the simulator finds each bug that `--list-plants` lists.

A test tries one seed after another until it finds the bug. The same seed must then pass without the bug. All
bugs share one generous limit (tests/support/seeds.py), so that none depends on a lucky seed.

Some bugs lose no data, and show only as a lack of liveness: the cluster does not recover when the faults have
ended for a majority of its members.
"""

import importlib
import inspect
import pkgutil
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from raft.testing.planted_bug import NO_BUG, PlantedBug
from raft.testing.simulator import STEPS, Result, Simulation
from raft.testing.world.clock import TICK
from tests.explorer.planted_offer_bugs import OFFER_BUGS
from tests.raft.testing.histories import INVARIANTS
from tests.raft_simulator import planted_bugs
from tests.raft_simulator.case import Case
from tests.raft_simulator.planted_bugs.catalog import PLANTED_BUGS
from tests.raft_simulator.planted_bugs.elections_and_reads import (
    a_disk_hangs,
    leaders_change_often,
    somebody_stays_deaf,
)
from tests.support.seeds import first_violation

FOUND_DIRECTLY_ONLY = {
    "compacts-what-is-applied",
    "mark-before-state",
    "counts-votes-twice",
    "forgets-vote-on-step-down",
    "degrades-before-the-commit",
    "counts-who-goes",
    "policy-counts-the-recovering",
    "leader-is-its-own-replica",
    "believes-an-old-leader",
}
"""These have visible consequences never, or in very few seeds. The other members restore what one has lost,
and no client notices that an ack policy was not met."""

FOUND_BY_CONSEQUENCES = [
    name for name, bug in PLANTED_BUGS.items() if bug.direct and name not in FOUND_DIRECTLY_ONLY
]

BROKEN = {f"no_exception.{error}" for error in ("AttributeError", "NameError", "TypeError")}
"""The planted code no longer fits the code around it, so the bug itself was not found."""

STEPS_OF_LASTING_FAULTS = 1000
"""For runs whose only faults last through the liveness phase."""


def hunt(name: str, *, indirect: bool = False) -> Result:
    """Return the first finding, and fail if there is none. Without the bug the same run must pass: otherwise
    something else was found."""
    bug = PLANTED_BUGS[name]
    steps = STEPS_OF_LASTING_FAULTS if bug.conditions in (somebody_stays_deaf, a_disk_hangs) else STEPS
    case = partial(Case, steps=steps, bug=name, indirect=indirect)
    result = first_violation(lambda seed: case(seed).run())
    assert result.violation not in BROKEN, result.detail
    assert not indirect or result.violation not in bug.direct
    ignored = bug.direct if indirect else frozenset[str]()
    profile = case(result.seed).simulation().profile
    clean = Simulation(result.seed, steps=steps, ignored=ignored, profile=profile).run()
    assert not clean.violation, f"seed {result.seed} without the bug: {clean.detail}"
    return result


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_bug_is_found(name: str) -> None:
    hunt(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", FOUND_BY_CONSEQUENCES)
def test_a_bug_is_found_by_its_consequences(name: str) -> None:
    hunt(name, indirect=True)


@pytest.mark.slow
def test_a_stale_read_is_found_by_the_answers_to_clients() -> None:
    assert hunt("stale-read").violation == "reads_are_linearizable"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["offers-before-sync", "takes-offer-before-sync", "round-ignores-offer", "read-ignores-offer"]
)
def test_a_missing_guard_of_follower_commit_is_found(name: str) -> None:
    """The explorer has these bugs, and finds all of their kind."""

    def run(seed: int, bug: PlantedBug = OFFER_BUGS[name]) -> Result:
        profile = leaders_change_often(Simulation(seed).profile, Random(seed))
        profile = replace(profile, cut_after_event=0.02, write_delay_max=2 * TICK, timeout_ticks=20.0)
        return Simulation(seed, bug=bug, profile=profile).run()

    result = first_violation(run)
    assert result.violation not in BROKEN and not run(result.seed, NO_BUG).violation


def test_a_planted_bug_replaces_only_methods_that_exist() -> None:
    """After a method is renamed, the bug that replaces it would otherwise do nothing."""
    found = 0
    modules = [each.name for each in pkgutil.iter_modules(planted_bugs.__path__, f"{planted_bugs.__name__}.")]
    for module in modules:
        for cls in vars(importlib.import_module(module)).values():
            if not inspect.isclass(cls) or cls.__module__ != module or cls.__base__ is object:
                continue
            methods = [name for name, value in vars(cls).items() if inspect.isfunction(value)]
            for name in {*methods} - {"__annotate_func__"}:
                assert hasattr(cls.__base__, name), f"{cls.__qualname__}.{name} replaces nothing"
                found += 1
    assert found > 60


def test_every_invariant_that_a_bug_ignores_exists() -> None:
    known = {invariant.__name__ for invariant in INVARIANTS} | {"state_follows_the_log"}
    assert all(bug.direct <= known for bug in PLANTED_BUGS.values())
    direct = {name for name, bug in PLANTED_BUGS.items() if bug.direct}
    assert direct >= FOUND_DIRECTLY_ONLY


def test_at_least_fifteen_known_bugs_are_planted() -> None:
    assert len({number for bug in PLANTED_BUGS.values() for number in bug.traps}) >= 15
