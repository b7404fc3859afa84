"""Diagnoses the connections between members: broken links, a second cluster, and copies of members.

Each direction of a link has its own connection. If only one direction fails, the cluster may still have a
leader and serve most requests, so the failure easily goes unnoticed.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvstore.client import MemberStatus
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import ClusterState, samples
from raft import OutsiderKind
from raft.metrics import OUTSIDER, OUTSIDER_LABELS

_WRONG_MEMBER: Final = (
    "This address leads to another member: check how the name resolves on the host of {source}. If the "
    "address is outdated: quorumlog member update {target} --peer-urls URL",
    Section.ADDRESS,
)

_UNKNOWN_NAME: Final = (
    "The machine of {source} cannot resolve this name: check its DNS. If the address is outdated: quorumlog "
    "member update {target} --peer-urls URL",
    Section.ADDRESS,
)

_MIXED_TLS: Final = (
    "Do all members have https peer URLs, or none? If only some have, stop all members, and start them with "
    "the same kind.",
    Section.PEER_TLS,
)

ADVICE: Mapping[str, tuple[str, Section]] = {
    "injected fault": (
        "Remove the injected fault. For a local cluster: quorumlog cluster heal. For a member that you "
        "started yourself: quorumlog fault heal --data-dir DIR",
        Section.FAULTS,
    ),
    "runs release": ("Run the same release on {source} and {target}.", Section.UPGRADE),
    "own certificate": ("Give {source} a certificate that the others accept.", Section.PEER_TLS),
    "certificate": ("Give {target} a certificate that the others accept.", Section.PEER_TLS),
    "no TLS": _MIXED_TLS,
    "closed the connection": _MIXED_TLS,
    "Connection reset": _MIXED_TLS,
    "this is member": _WRONG_MEMBER,
    "belongs to cluster": _WRONG_MEMBER,
    "name resolution": _UNKNOWN_NAME,
    "not known": _UNKNOWN_NAME,
    "Connection refused": (
        "{target} is running, but not listening there: check its --listen-peer-urls and any firewalls. If "
        "the address is outdated: quorumlog member update {target} --peer-urls URL",
        Section.ADDRESS,
    ),
}
"""Advice keyed by a substring of the reason. The first match wins."""

DEFAULT_ADVICE = (
    "Look for a firewall or a route that blocks connections in this direction.",
    Section.NO_CONTACT,
)
_SPLIT_BRAIN_ADVICE: Final = (
    "Delete nothing: each cluster may have writes that the other lacks. Find out which one has the data that "
    "you need, stop the members of the other, and keep their data directories."
)

_FINDINGS: Final[Mapping[OutsiderKind, Finding]] = {
    OutsiderKind.OTHER_FOUNDING: Finding(
        "",
        "there are two clusters with the same id and different data, which refuse each other",
        f"If all members start without their volumes, they form a new, empty cluster. {_SPLIT_BRAIN_ADVICE}",
        Section.TWO_CLUSTERS,
    ),
    OutsiderKind.OTHER_CLUSTER: Finding(
        "",
        "members of another cluster use the addresses of this one, and clients may reach both",
        "A restore or force-new-cluster may have left old members running, or an address is outdated. "
        f"{_SPLIT_BRAIN_ADVICE}",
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


def diagnose_links(statuses: Sequence[MemberStatus], names: Mapping[int, str]) -> Iterator[Finding]:
    """Yield the broken links between responding members. Members with the same error share a finding."""
    responding = {status.header.member_id for status in statuses}
    sources: dict[tuple[int, str], list[str]] = {}
    for status in statuses:
        source = status.header.member_id
        for target, reason in status.unreached.items():
            if target in responding:
                sources.setdefault((target, reason), []).append(names.get(source, f"{source:x}"))
    for (target, reason), reporters in sources.items():
        source_names, target_name = ", ".join(reporters), names.get(target, f"{target:x}")
        advice, section = next((entry for part, entry in ADVICE.items() if part in reason), DEFAULT_ADVICE)
        advice = advice.format(source=source_names, target=target_name)
        yield Finding(source_names, f"cannot reach {target_name}: {reason}", advice, section)


def parse_outsiders(metrics: str) -> Mapping[OutsiderKind, Sequence[str]]:
    """Return the outsiders in a member's metrics, each as its address or else its id."""
    series = [sample.labels for sample in samples(metrics, OUTSIDER, *OUTSIDER_LABELS)]
    return {
        kind: addresses
        for kind in OutsiderKind
        if (
            addresses := [
                labels["address"] or labels["member_id"] for labels in series if labels["kind"] == kind.value
            ]
        )
    }


def has_duplicate_cluster(state: ClusterState) -> bool:
    """Return whether the responding members may belong to two clusters, although their cluster ids match."""
    return any(OutsiderKind.OTHER_FOUNDING in observed.outsiders for observed in state.observations)


def diagnose_outsiders(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each kind of outsider, listing the members that encountered it."""
    for kind, finding in _FINDINGS.items():
        encounters = [
            f"{observed.endpoint} has encountered {', '.join(sorted(set(observed.outsiders[kind])))}"
            for observed in state.observations
            if kind in observed.outsiders
        ]
        if encounters:
            yield finding._replace(what=f"{finding.what}: {'; '.join(encounters)}")
