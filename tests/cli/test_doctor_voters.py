"""What `quorumlog doctor` says about a cluster that removes its dead voters."""

import time
from dataclasses import replace

from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_cli.doctor.policies import LAST_REMOVAL_METRIC, RECENT_S, TARGET_VOTERS_METRIC
from tests.cli.observations import MEMBERS, seen


def said(*metrics, members=MEMBERS) -> list[str]:
    found = diagnose(ClusterState([seen(i, metrics=each) for i, each in enumerate(metrics, 1)], members))
    assert not any(finding.is_urgent for finding in found)
    return [finding.what for finding in found]


def test_a_removal_is_mentioned_for_an_hour() -> None:
    three, now_s = {TARGET_VOTERS_METRIC: 3}, time.time()
    [what] = said(three, {**three, LAST_REMOVAL_METRIC: now_s}, three)
    assert what.startswith("n2 removed a dead member")
    assert not said(three, {**three, LAST_REMOVAL_METRIC: now_s - RECENT_S - 1}, three)


def test_more_voters_than_the_target() -> None:
    members = [*MEMBERS, replace(MEMBERS[0], member_id=4, name="n4")]
    [what] = said(*[{TARGET_VOTERS_METRIC: 3}] * 4, members=members)
    assert "4 voters, but --target-voters is 3" in what
    assert not said(*[{TARGET_VOTERS_METRIC: 0}] * 4, members=members)


def test_members_with_different_targets() -> None:
    assert said({TARGET_VOTERS_METRIC: 3}, {TARGET_VOTERS_METRIC: 0}, {}) == [
        "members have different --target-voters: n1 3, n2 none"
    ]
