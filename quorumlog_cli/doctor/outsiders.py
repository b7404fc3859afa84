"""Diagnoses a second cluster, and copies of members, from what the members have met on their peer ports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from quorumlog_cli.doctor.facts import Facts
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.metrics import samples
from quorumlog_server.monitoring.metrics import OUTSIDER, OUTSIDER_LABELS
from raft import OutsiderKind

_CHOOSE: Final = (
    "Delete nothing: each cluster may have writes that the other lacks. Find out which one has the data that "
    "you need, stop the members of the other, and keep their data directories."
)

_FINDINGS: Final[Mapping[OutsiderKind, Finding]] = {
    OutsiderKind.OTHER_FOUNDING: Finding(
        "",
        "there are two clusters with the same id and different data, which refuse each other",
        f"Members that all start without their volumes found a new, empty cluster. {_CHOOSE}",
        Section.TWO_CLUSTERS,
    ),
    OutsiderKind.OTHER_CLUSTER: Finding(
        "",
        "members of another cluster use the addresses of this one, and clients may reach both",
        "A restore or force-new-cluster may have left old members running, or an address is outdated. "
        f"{_CHOOSE}",
        Section.TWO_CLUSTERS,
    ),
    OutsiderKind.OTHER_RELEASE: Finding(
        "",
        "members are refused, because their releases are too far apart",
        "A release works only with the previous one. Stop all members of the older release, and start them "
        "with the newer one.",
        Section.UPGRADE,
    ),
    OutsiderKind.COPY: Finding(
        "",
        "a copy of a member's data directory was started, and refused",
        "Stop the copy. To make a separate cluster from it: quorumlog force-new-cluster",
        Section.COPIES,
        is_urgent=False,
    ),
}


def reported_outsiders(metrics: str) -> Mapping[OutsiderKind, Sequence[str]]:
    """Return the outsiders in a member's metrics, each as its address or else its id."""
    found = [each.labels for each in samples(metrics, OUTSIDER, *OUTSIDER_LABELS)]
    return {
        kind: places
        for kind in OutsiderKind
        if (places := [each["address"] or each["member_id"] for each in found if each["kind"] == kind.value])
    }


def has_other_founding(facts: Facts) -> bool:
    """Whether the members that answered may belong to two clusters, although their ids agree."""
    return any(OutsiderKind.OTHER_FOUNDING in seen.outsiders for seen in facts.seen)


def diagnose_outsiders(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for each kind of outsider, which says who has met whom."""
    for kind, finding in _FINDINGS.items():
        meetings = [
            f"{seen.endpoint} has met {', '.join(sorted(set(seen.outsiders[kind])))}"
            for seen in facts.seen
            if kind in seen.outsiders
        ]
        if meetings:
            yield finding._replace(what=f"{finding.what}: {'; '.join(meetings)}")
