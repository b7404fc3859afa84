"""What a recovery says about revisions, the ack policy and acknowledged writes."""

from itertools import pairwise

import pytest

from quorumlog_server.backup.report import Survivor, safe_bump
from raft import AckPolicy, AckRequirement, AckSettings, LabelRule, Membership, OnTimeout

NOW_S = 1_800_000_000
TWO_ZONES = AckRequirement(rules=(LabelRule("zone", "", 2),))


def last_of(zones, policy):
    ids = range(1, len(zones) + 1)
    labels = tuple((i, (("zone", zones[i - 1]),)) for i in ids)
    membership = Membership(voters=frozenset(ids), labels=labels, ack=AckSettings(policy))
    return Survivor(ids[-1], membership, {i: f"n{i}" for i in ids})


@pytest.mark.parametrize(
    ("zones", "policy", "said"),
    [
        ("aab", AckPolicy(), "can be missing: they did not need n3"),
        ("ab", AckPolicy(), "No acknowledged write is missing"),
        ("aab", AckPolicy(TWO_ZONES), "No acknowledged write is missing"),
        ("abc", AckPolicy(TWO_ZONES), "can be missing: they did not need n3"),
        ("aab", AckPolicy(AckRequirement(2)), "No acknowledged write is missing"),
        ("aab", AckPolicy(AckRequirement(1)), "can be missing: they did not need n3"),
        (
            "aab",
            AckPolicy(TWO_ZONES, on_timeout=OnTimeout.DEGRADE),
            "can be missing: the policy may have degraded",
        ),
        ("aaabb", AckPolicy(TWO_ZONES), "can be missing: each needed only one of n4, n5"),
    ],
)
def test_whether_acknowledged_writes_can_be_missing(zones, policy, said):
    survivor = last_of(zones, policy)
    assert said in survivor.recovery().report
    assert "can be missing: n" in survivor._replace(has_lost_data=True).recovery().report


def test_the_policy_is_reported_as_the_flags_that_set_it():
    policy = AckPolicy(TWO_ZONES, wait_timeout_ms=700, on_timeout=OnTimeout.DEGRADE, wait_no_replica=False)
    flags = "--require zone:2 --wait-timeout 700ms --on-timeout degrade --no-wait-no-replica"
    assert last_of("aab", policy).recovery().policy == flags


def restored(revision, saved_s, now_s):
    return revision + safe_bump(revision, saved_s, now_s)


@pytest.mark.parametrize("revision", [20, 10**15])
@pytest.mark.parametrize("saved_s", [0, NOW_S - 0.001])
def test_a_second_restore_of_a_file_passes_all_writes_since_the_first(revision, saved_s):
    first = restored(revision, saved_s, NOW_S)
    assert first + 50_000 < restored(revision, saved_s, NOW_S + 0.5) < 2**53


def test_restores_of_different_backups_pass_each_other_within_seconds():
    old = 20, NOW_S - 86_400
    first = restored(*old, NOW_S)
    newer = first + 1000, NOW_S + 1
    revisions = [restored(*backup, NOW_S + 2 + n) for n, backup in enumerate([newer, newer, old, newer])]
    assert all(before + 100_000 < after for before, after in pairwise([newer[0], *revisions]))


@pytest.mark.parametrize(("saved_s", "now_s"), [(0, 86_400), (NOW_S, NOW_S - 1), (NOW_S, 1e12)])
def test_a_clock_that_is_visibly_wrong_gives_no_bump(saved_s, now_s):
    assert safe_bump(20, saved_s, now_s) is None
