"""What `quorumlog doctor` says about members with unusable data directories."""

from dataclasses import replace

from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.findings import Section
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_server.files import set_aside
from quorumlog_server.monitoring.unready import STEPS_METRIC, Cause
from tests.cli.observations import MEMBERS, seen


def test_doctor_reports_a_member_that_waits_and_one_that_has_rejoined() -> None:
    waiting = replace(seen(3), status=None, stop_cause=Cause.UNUSABLE_DIRECTORY)
    found = diagnose(ClusterState([seen(1), seen(2, metrics={set_aside.METRIC: 1}), waiting], MEMBERS))
    assert [(each.where, each.section, each.is_urgent) for each in found] == [
        ("n3", Section.REJOINING, True),
        ("n2", Section.REJOINING, False),
    ]


def test_doctor_does_not_blame_the_disk_of_a_spare_that_has_returned() -> None:
    [found] = diagnose(
        ClusterState([seen(1), seen(2), seen(3, metrics={f"{STEPS_METRIC}_total": 1})], MEMBERS)
    )
    assert not found.is_urgent and "a spare, there is nothing to do" in found.advice
