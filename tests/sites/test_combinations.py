"""All features at once, for each ack policy and each condition."""

from itertools import product
from unittest import mock

import pytest

from tests.sites.cluster import run_sites
from tests.sites.conditions import CONDITIONS
from tests.sites.features import FEATURES, Trial
from tests.sites.planted_bugs import PLANTED_BUGS
from tests.sites.policies import POLICIES

COMBINATIONS = [(*each, number % 2 == 1) for number, each in enumerate(product(POLICIES, CONDITIONS))]
"""Every other one has users. The number of conditions is odd, so each occurs with and without them."""
QUICK = {("fail", "lost_site", True)}


def run_trial(policy, condition, **options):
    run_sites(POLICIES[policy], lambda sites: Trial(sites, CONDITIONS[condition]).run(FEATURES), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "condition", "has_users"),
    [pytest.param(*each, marks=() if each in QUICK else pytest.mark.slow) for each in COMBINATIONS],
)
def test_clients_are_told_the_truth(policy, condition, has_users):
    run_trial(policy, condition, has_users=has_users, seed=int(has_users))


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_planted_bug_is_found(name):
    bug = PLANTED_BUGS[name]
    with mock.patch(bug.target, bug.replacement), pytest.raises(ExceptionGroup) as caught:
        run_trial(bug.policy, bug.condition)
    assert caught.group_contains(Exception, match=bug.found_by), caught.value.exceptions
