"""Finds certificates and CAs that expire soon. Open connections survive expiry, so it would otherwise go
unnoticed until a restart."""

import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from ngrpc.tls.expiry import Certificate, first_to_expire, from_pem
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import CLIENTS, PEERS, Authority, Observation, samples
from quorumlog_server.monitoring.certificates import EXPIRY_METRIC, PEER_METRIC, Port, Role

CERTIFICATE_DAYS: Final = 14
"""Certificates that expire within this many days are reported."""

_AUDIENCES: Final[Mapping[str, str]] = {
    Port.CLIENT: CLIENTS,
    Port.PEER: PEERS,
    Port.COORDINATOR: "clients of the coordinator",
}
_ROTATION_ADVICE: Final = (
    "Create a new CA, and add it wherever this one is trusted. Then replace the certificates that it has "
    "issued, and remove it. No member needs a restart."
)


def presented_chain(connection: ssl.SSLSocket) -> list[Certificate]:
    """Return the server's certificate, followed by the earliest-expiring CA in its chain if that CA expires
    sooner. The member itself may not have the root certificate."""
    chain = _from_der(connection.get_verified_chain()) or _from_der(
        [connection.getpeercert(binary_form=True) or b""]
    )
    if not chain:
        return []
    first = first_to_expire(chain[:1], chain + _from_der(connection.context.get_ca_certs(binary_form=True)))
    return [*dict.fromkeys((chain[0], first))]


def _from_der(certificates: Iterable[bytes]) -> list[Certificate]:
    return from_pem("".join(map(ssl.DER_cert_to_PEM_cert, certificates)).encode())


def time_left(
    chain: Sequence[Certificate], metrics: str, totals: Mapping[str, float], now_s: float
) -> tuple[dict[str, float], dict[Authority, float]]:
    """Return the time left for a member's certificates and for their CAs. `chain` comes from
    `presented_chain`, `metrics` is the member's metrics page, and `totals` has each metric's total."""
    leaves = {CLIENTS: chain[0].expires_s} if chain else {}
    authorities = {Authority(ca.common_name, CLIENTS, False): ca.expires_s for ca in chain[1:]}
    for sample in samples(metrics, EXPIRY_METRIC, "port", "role", "common_name"):
        audience, role = _AUDIENCES.get(sample.labels["port"], sample.labels["port"]), sample.labels["role"]
        if role == Role.LEAF:
            leaves.setdefault(audience, sample.value)
        else:
            authority = Authority(sample.labels["common_name"], audience, role == Role.TRUSTED)
            authorities.setdefault(authority, sample.value)
    peer_s = totals.get(PEER_METRIC)
    if peer_s is not None and (PEERS not in leaves or not peer_s):  # unlisted or rejected certificate
        leaves[PEERS] = peer_s
    return (
        {audience: end_s - now_s for audience, end_s in leaves.items()},
        {authority: end_s - now_s for authority, end_s in authorities.items()},
    )


def diagnose_certificates(members: Mapping[str, Observation]) -> Iterator[Finding]:
    """Yield the certificates and CAs that expire soon. `members` is keyed by name."""
    shared: dict[tuple[Authority, str], list[str]] = {}
    for name, observed in members.items():
        for audience, left_s in observed.certificates_left_s.items():
            if left_s < CERTIFICATE_DAYS * 86400:
                yield Finding(
                    name,
                    f"its certificate for {audience} {_expiry_text(left_s) or 'has expired, or is refused'}",
                    "Replace the files. The member need not be restarted.",
                    Section.CERTIFICATES,
                    is_urgent=left_s <= 0,
                )
        for authority, left_s in observed.authorities_left_s.items():
            if left_s < CERTIFICATE_DAYS * 86400:
                shared.setdefault((authority, _expiry_text(left_s)), []).append(name)
    for (authority, expiry), names in shared.items():
        use = "trusted for" if authority.is_trusted else "in the chain of the certificate for"
        yield Finding(
            ", ".join(names),
            f"the CA {authority.name!r}, {use} {authority.audience}, {expiry or 'has expired'}",
            _ROTATION_ADVICE
            + (" If nobody uses it any more, just remove it." if authority.is_trusted else ""),
            Section.AUTHORITIES,
            is_urgent=not expiry,
        )


def _expiry_text(left_s: float) -> str:
    return f"expires in {left_s / 86400:.0f} days" if left_s > 0 else ""
