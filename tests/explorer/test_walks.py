"""The core survives the random walks, and they find bugs for which no model was made."""

from collections import Counter
from itertools import islice
from random import Random

import pytest

from raft.core.raft import Raft
from raft.testing.checkers.invariants import Violation
from raft.testing.planted_bug import NO_BUG, PlantedBug
from tests.explorer.__main__ import main
from tests.explorer.member import EVENTS
from tests.explorer.planted_ack_bugs import ACK_BUGS
from tests.explorer.planted_bugs import BUGS
from tests.explorer.planted_offer_bugs import OFFERS_WHILE_VOTERS_LAG, OPEN_OFFER_BUGS
from tests.explorer.planted_recovery_bugs import RECOVERY_BUGS
from tests.explorer.walks.swarm import ACK_CHANGES, ALWAYS, FEATURES, draw_swarm
from tests.explorer.walks.trace import minimise
from tests.explorer.walks.walk import HEAL, STEPS, Walker, walk

SHORT_RUN_SEEDS = 200
LONG_RUN_SEEDS = 1000
SEEDS_IN_A_TEST = 50


def assert_walks_pass(first, capsys):
    assert main(["--walks", f"{first}:{first + SEEDS_IN_A_TEST}"]) == 0, capsys.readouterr().out


@pytest.mark.sampled(cases=1)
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
def test_the_short_run_finds_a_planted_bug_several_times(bug):
    failures = filter(None, (walk(seed, BUGS[bug]) for seed in range(SHORT_RUN_SEEDS)))
    assert len(list(islice(failures, 3))) == 3


def seeds_that_seek_offers():
    return [seed for seed in range(SHORT_RUN_SEEDS) if draw_swarm(Random(seed)).seeks_offers]


@pytest.mark.slow
@pytest.mark.parametrize("bug", [*OPEN_OFFER_BUGS, *ACK_BUGS, "believes-an-old-leader"])
def test_the_short_run_finds_a_planted_bug_in_offers_or_reports(bug):
    failures = filter(None, (walk(seed, BUGS[bug]) for seed in seeds_that_seek_offers()))
    assert any(isinstance(failure.violation, Violation) for failure in failures)


@pytest.mark.slow
def test_many_walks_of_the_short_run_hold_several_reads():
    walks = Counter()
    for seed in seeds_that_seek_offers():
        walker, most = Walker(seed, NO_BUG), 0
        while len(walker.cluster.steps) < STEPS and not walker.is_stuck:
            walker.advance()
            most = max(most, *(len(one.core.reads.held) for one in walker.cluster.members.values()))
        walks.update(range(most + 1))
    assert walks[1] >= 20 and walks[2] >= 10


@pytest.mark.slow
def test_safety_does_not_depend_on_withholding_offers_while_voters_lag():
    assert not [seed for seed in range(SHORT_RUN_SEEDS) if walk(seed, OFFERS_WHILE_VOTERS_LAG)]


def test_a_cluster_that_never_serves_fails():
    class NeverCampaigns(Raft):
        def campaign(self):
            pass

    bug = PlantedBug("never-campaigns", NeverCampaigns)
    failure = minimise(walk(0, bug, steps=1), bug)
    assert (failure.violation.invariant, failure.trace) == ("liveness", [HEAL])


def test_every_kind_of_event_may_occur():
    """Ticks cause heartbeats. A walk ends its own batches, and sends what is deferred if its setup defers."""
    assert EVENTS.keys() - set(ALWAYS).union(*FEATURES, ACK_CHANGES, ["overlook-loss"]) == {
        "heartbeat",
        "end-batch",
        "send-deferred",
    }
