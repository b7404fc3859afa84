"""Diagnoses broken links: which members cannot reach which others, and why.

A link between two members has two directions, each with a connection of its own. If only one of them fails,
there may be a leader, and most of what clients ask for works. So the failure easily goes unnoticed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvstore.client import MemberStatus
from quorumlog_cli.doctor.findings import Finding, Section

_ELSEWHERE: Final = (
    "This address leads to another member: does the machine of {source} resolve the name wrongly? If the "
    "address is outdated: quorumlog member update {target} --peer-urls URL",
    Section.ADDRESS,
)

_UNKNOWN_NAME: Final = (
    "The machine of {source} cannot resolve this name: check its DNS. If the address is outdated: quorumlog "
    "member update {target} --peer-urls URL",
    Section.ADDRESS,
)

_SOME_TLS: Final = (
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
    "runs release": ("Give {source} and {target} the same release.", Section.UPGRADE),
    "own certificate": ("Give {source} a certificate that the others accept.", Section.PEER_TLS),
    "certificate": ("Give {target} a certificate that the others accept.", Section.PEER_TLS),
    "no TLS": _SOME_TLS,
    "closed the connection": _SOME_TLS,
    "Connection reset": _SOME_TLS,
    "this is member": _ELSEWHERE,
    "belongs to cluster": _ELSEWHERE,
    "name resolution": _UNKNOWN_NAME,
    "not known": _UNKNOWN_NAME,
    "Connection refused": (
        "{target} runs, but does not listen there: see its --listen-peer-urls, and firewalls. If the address "
        "is outdated: quorumlog member update {target} --peer-urls URL",
        Section.ADDRESS,
    ),
}
"""Advice by a substring of the reason. The first match wins."""

OTHERWISE = (
    "Look for a firewall or a route that stops connections in this direction.",
    Section.NO_CONTACT,
)


def diagnose_links(statuses: Sequence[MemberStatus], names: Mapping[int, str]) -> Iterator[Finding]:
    """Yield the links that fail although both ends have answered. Members with the same error share a
    finding."""
    here = {status.header.member_id for status in statuses}
    sources: dict[tuple[int, str], list[str]] = {}
    for status in statuses:
        source = status.header.member_id
        for target, reason in status.unreached.items():
            if target in here:
                sources.setdefault((target, reason), []).append(names.get(source, f"{source:x}"))
    for (target, reason), found in sources.items():
        who, whom = ", ".join(found), names.get(target, f"{target:x}")
        advice, section = next((told for part, told in ADVICE.items() if part in reason), OTHERWISE)
        yield Finding(who, f"cannot reach {whom}: {reason}", advice.format(source=who, target=whom), section)
