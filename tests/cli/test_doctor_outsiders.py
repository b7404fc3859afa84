"""`doctor` reports a second cluster, or a copy, from the metrics of a single member."""

from dataclasses import replace

import pytest

from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.findings import Section
from quorumlog_cli.doctor.observations import ClusterState
from quorumlog_cli.doctor.peers import parse_outsiders
from quorumlog_server.monitoring.metrics import as_text
from raft import OutsiderKind
from raft.metrics import outsider_metrics
from raft.transport.interface import TransportStats
from tests.cli.observations import MEMBERS, seen


def having_met(kind: OutsiderKind, **status):
    stats = TransportStats()
    stats.outsiders.record(kind, 2, "old2:2380")
    stats.outsiders.record(kind, 0xAB, "")
    return replace(seen(1, **status), outsiders=parse_outsiders(as_text(list(outsider_metrics(stats)))))


@pytest.mark.parametrize(
    ("kind", "section", "is_urgent"),
    [
        (OutsiderKind.OTHER_CLUSTER, Section.TWO_CLUSTERS, True),
        (OutsiderKind.OTHER_RELEASE, Section.UPGRADE, True),
        (OutsiderKind.OTHER_FOUNDING, Section.TWO_CLUSTERS, True),
        (OutsiderKind.COPY, Section.COPIES, False),
    ],
)
def test_each_kind_is_reported_with_its_addresses(kind, section, is_urgent) -> None:
    [found] = diagnose(ClusterState([having_met(kind), seen(2), seen(3)], MEMBERS))
    assert (found.section, found.is_urgent) == (section, is_urgent)
    assert found.what.endswith("h1:2379 has encountered ab, old2:2380")


def test_the_member_with_the_real_data_gets_no_advice_that_assumes_one_cluster() -> None:
    [found] = diagnose(ClusterState([having_met(OutsiderKind.OTHER_FOUNDING, leader=0)], MEMBERS))
    assert "two clusters" in found.what and "Delete nothing" in found.advice
