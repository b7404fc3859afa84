"""The core survives the random walks, and they find bugs for which no model was made."""

from __future__ import annotations

from itertools import islice

import pytest

from raft.core.raft import Raft
from raft.testing.core_bug import CoreBug
from tests.explorer.__main__ import main
from tests.explorer.member import EVENTS
from tests.explorer.planted_bugs import BUGS
from tests.explorer.planted_offer_bugs import OFFERS_WHILE_VOTERS_LAG
from tests.explorer.planted_recovery_bugs import RECOVERY_BUGS
from tests.explorer.walks.swarm import ALWAYS, FEATURES
from tests.explorer.walks.trace import minimise
from tests.explorer.walks.walk import HEAL, walk

SHORT_RUN_SEEDS = 200
LONG_RUN_SEEDS = 1000
SEEDS_IN_A_TEST = 50


def assert_walks_pass(first, capsys):
    assert main(["--walks", f"{first}:{first + SEEDS_IN_A_TEST}"]) == 0, capsys.readouterr().out


@pytest.mark.parametrize("first", range(0, SHORT_RUN_SEEDS, SEEDS_IN_A_TEST))
def test_the_walks_of_the_short_run_pass(first, capsys):
    assert_walks_pass(first, capsys)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(SHORT_RUN_SEEDS, LONG_RUN_SEEDS, SEEDS_IN_A_TEST))
def test_further_walks_pass(first, capsys):
    assert_walks_pass(first, capsys)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        "follower-commits-own-tail",
        "read-joins-running-round",
        "vote-request-before-sync",
        "offers-before-acknowledgement",
        *RECOVERY_BUGS,
    ],
)
def test_the_short_run_finds_the_bug_several_times(bug):
    failures = filter(None, (walk(seed, BUGS[bug]) for seed in range(SHORT_RUN_SEEDS)))
    assert len(list(islice(failures, 3))) == 3


@pytest.mark.slow
def test_safety_does_not_depend_on_withholding_offers_while_voters_lag():
    assert not [seed for seed in range(SHORT_RUN_SEEDS) if walk(seed, OFFERS_WHILE_VOTERS_LAG)]


def test_a_cluster_that_never_serves_fails():
    class NeverCampaigns(Raft):
        def campaign(self):
            pass

    bug = CoreBug("never-campaigns", NeverCampaigns)
    failure = minimise(walk(0, bug, steps=1), bug)
    assert (failure.violation.invariant, failure.trace) == ("liveness", [HEAL])


def test_every_kind_of_event_may_occur():
    """Ticks cause heartbeats. A walk ends its own batches, and sends what is deferred if its setup defers."""
    assert EVENTS.keys() - set(ALWAYS).union(*FEATURES, ["overlook-loss"]) == {
        "heartbeat",
        "end-batch",
        "send-deferred",
    }
