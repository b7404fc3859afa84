"""Watches, leases and locks keep their promises in a simulated cluster, and planted bugs are found."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from raft.testing import Result
from tests.kvstore.simulation.planted_bugs import PLANTED_BUGS
from tests.kvstore.simulation.world import run_store_seed

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "planted-bugs.md"


def run_well(seed: int, **options: int) -> Result:
    result = run_store_seed(seed, **options)
    assert not result.violation, f"seed {seed}: {result.violation}: {result.detail}"
    return result


def test_clients_are_told_what_happened() -> None:
    """A short run, which is the same each time."""
    first, second = (run_well(1, steps=600) for _ in range(2))
    assert first == second
    for what in ("writes acknowledged", "events", "renewals", "locks taken", "compactions"):
        assert first.counts[f"clients: {what}"], what


@pytest.mark.slow
def test_many_seeds() -> None:
    counts = sum((run_well(seed).counts for seed in range(100, 130)), start=run_well(99).counts)
    assert counts["crashes"] > 10 and counts["pauses"] > 10 and counts["snapshots_installed"] > 10
    assert counts["clients: watches that a compaction overtook"] > 10


@pytest.mark.slow
def test_many_seeds_under_ack_policies() -> None:
    counts = sum((run_well(seed, semi_sync=True).counts for seed in range(30)), start=Counter())
    for what in ("policies", "writes that missed the ack policy", "writes acknowledged", "locks taken"):
        assert counts[f"clients: {what}"] > 5, what


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_planted_bug_is_found(name: str) -> None:
    bug = PLANTED_BUGS[name]
    for seed in range(bug.seeds_max):
        with mock.patch.object(bug.target, bug.name, bug.replacement):
            result = run_store_seed(seed)
        if result.violation:
            assert re.search(bug.found_by, result.detail), f"seed {seed}: {result.violation}: {result.detail}"
            run_well(seed)
            return
    pytest.fail(f"not found in {bug.seeds_max} seeds")


def test_the_page_has_the_planted_bugs() -> None:
    page = PAGE.read_text(encoding="utf-8")
    for name, bug in PLANTED_BUGS.items():
        assert f"| {name} | {bug.seeds_max} |" in page
        assert bug.name in vars(bug.target)
