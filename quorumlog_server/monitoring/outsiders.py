"""Metrics of the copies of members, and the members of other clusters, that a member has met."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from raft import OutsiderKind
from raft.internal import TransportStats

OUTSIDER: Final = "quorumlog_peer_outsider"
OUTSIDER_LABELS: Final = ("kind", "member_id", "address")


def outsider_metrics(stats: TransportStats) -> Iterator[Metric]:
    recent = GaugeMetricFamily(
        OUTSIDER,
        "A copy of a member, or a member of another cluster, that this member has met lately.",
        labels=OUTSIDER_LABELS,
    )
    for each in stats.outsiders.recent():
        recent.add_metric([each.kind.value, f"{each.node_id:x}", each.address], 1)
    yield recent
    handshakes = CounterMetricFamily(
        "quorumlog_peer_outsider_handshakes",
        "Handshakes with copies of members, and with members of other clusters.",
        labels=["kind"],
    )
    for kind in OutsiderKind:
        handshakes.add_metric([kind.value], stats.outsiders.handshakes[kind])
    yield handshakes
