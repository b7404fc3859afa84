"""`quorumlog doctor` reports an archiver that is silent, or refuses the cluster."""

import time

import pytest

from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_server.monitoring import ARCHIVED_METRIC, ARCHIVER_REFUSED_METRIC
from tests.cli.observations import MEMBERS, seen


@pytest.mark.parametrize(
    ("archived_s", "refused_s", "says"),
    [
        ((None, None, None), None, None),
        ((9_000, 1, None), None, None),
        ((9_000, 300, None), None, "silent or behind for 5"),
        ((None, None, None), 10, "refuses this cluster"),
        ((300, None, None), 10, "refuses this cluster"),
        ((1, None, None), 10, None),
        ((None, None, None), 9_000, None),
    ],
)
@pytest.mark.parametrize("clock_ahead_s", [0, -3_600])
def test_the_newest_report_to_any_member_counts(archived_s, refused_s, says, clock_ahead_s):
    def observed(member: int, *ages_s: float | None):
        times = (0 if age_s is None else time.time() + clock_ahead_s - age_s for age_s in ages_s)
        metrics = dict(zip((ARCHIVED_METRIC, ARCHIVER_REFUSED_METRIC), times, strict=True))
        return seen(member, metrics=metrics, clock_ahead_s=clock_ahead_s)

    members = [observed(i, age_s, refused_s if i == 3 else None) for i, age_s in enumerate(archived_s, 1)]
    found = [each for each in diagnose(ClusterState(members, MEMBERS)) if "archiver" in each.what]
    assert [says in each.what and each.is_urgent for each in found] == ([True] if says else [])
