"""Watches, leases and locks keep their promises in a simulated cluster, and planted bugs are found."""

from __future__ import annotations

import re
from collections import Counter
from functools import partial
from unittest import mock

import pytest

import ngrpc
from raft.testing import Result
from tests.kvstore.simulation.planted_bugs import PLANTED_BUGS
from tests.kvstore.simulation.world import run_store_seed
from tests.support.seeds import first_violation, run_until_counted


def run_well(seed: int, **options: int) -> Result:
    result = run_store_seed(seed, **options)
    assert not result.violation, f"seed {seed}: {result.violation}: {result.detail}"
    return result


def test_clients_are_told_what_happened() -> None:
    """A short run, which is the same each time."""
    assert run_well(1, steps=600) == run_well(1, steps=600)


def test_clients_use_every_feature_and_both_paths() -> None:
    done = ("writes acknowledged", "range reads", "events", "renewals", "locks taken", "compactions")
    fast = () if ngrpc.WHY_GRPCIO else ("Range", "Put", "DeleteRange", "Txn")
    run_until_counted(
        partial(run_store_seed, steps=600),
        *(f"clients: {what}" for what in done),
        *(f"{method} on the fast path" for method in fast),
        "LeaseGrant on the general path",
    )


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
    with mock.patch.object(bug.target, bug.name, bug.replacement):
        result = first_violation(run_store_seed)
    assert re.search(bug.found_by, result.detail), f"seed {result.seed}: {result.violation}: {result.detail}"
    run_well(result.seed)


def test_a_planted_bug_replaces_something_that_exists() -> None:
    for bug in PLANTED_BUGS.values():
        assert bug.name in vars(bug.target)
