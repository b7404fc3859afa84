"""Reports certificate expiry dates for each TLS port of a process."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from ngrpc.tls.credentials import channel_credentials, pem_in_use, server_credentials
from ngrpc.tls.expiry import Certificate, first_to_expire, from_pem, next_to_expire

if TYPE_CHECKING:
    import ssl

    from prometheus_client.core import Metric

    from quorumlog_server.settings.addresses import TlsFiles
    from raft import PeerTls

EXPIRY_METRIC: Final = "quorumlog_certificate_expiry_timestamp_seconds"
PEER_METRIC: Final = "quorumlog_peer_certificate_expiry_timestamp_seconds"
SERVER_METRIC: Final = "quorumlog_server_certificate_expiry_timestamp_seconds"


class Port(StrEnum):
    CLIENT = "client"
    PEER = "peer"
    COORDINATOR = "coordinator"
    METRICS = "metrics"
    """The metrics port of a standalone coordinator. A member's uses its client port's certificates."""
    STORE = "store"
    """A standalone coordinator's connections to etcd."""


class Role(StrEnum):
    LEAF = "leaf"
    """The certificate that the port presents."""
    ISSUER = "issuer"
    """The first CA to expire in the leaf's chain."""
    TRUSTED = "trusted"
    """The next CA to expire among those that the port uses to verify the other side."""


class Certificates:
    """The certificates in use, reloaded from the same files as the ports of this process."""

    def __init__(self, files: Mapping[Port, TlsFiles | None]) -> None:
        """Load the files. Raises OSError and ValueError, which name the file."""
        self._contexts = {port: _context(port, tls) for port, tls in files.items() if tls is not None}

    def expiring(self) -> Iterator[tuple[Port, Role, Certificate]]:
        """Yield the certificates whose expiry would make new connections fail."""
        chains, trusted = {}, {}
        for port, context in self._contexts.items():
            chains[port], trusted[port] = map(from_pem, pem_in_use(context))
        # Search the CAs of all ports for the issuer, since the CA that a port's clients trust is often
        # configured only on another port.
        all_trusted = [ca for authorities in trusted.values() for ca in authorities]
        for port, chain in chains.items():
            if chain:
                yield port, Role.LEAF, chain[0]
                authorities = trusted[port] if port is Port.PEER else all_trusted
                if issuers := _issuers(chain, authorities):
                    yield port, Role.ISSUER, first_to_expire(issuers, authorities)
            # Skip the trusted CAs of the peer port. Each member reports its own chain, and a CA that no
            # member uses may expire without harm.
            if trusted[port] and port is not Port.PEER:
                yield port, Role.TRUSTED, next_to_expire(trusted[port], time.time())

    def metrics(self, peer_tls: PeerTls | None = None) -> list[Metric]:
        """Return the expiry metrics. This blocks: call it in a thread."""
        # Imported late: it takes 2 MB of memory.
        from prometheus_client.core import GaugeMetricFamily

        from raft.metrics import gauge

        text = "Unix time at which this port's certificate or one of its CAs expires."
        family = GaugeMetricFamily(EXPIRY_METRIC, text, labels=["port", "role", "common_name"])
        expiry_s: dict[Port, float] = {}
        for port, role, certificate in self.expiring():
            family.add_metric([port, role, certificate.common_name], certificate.expires_s)
            if role is not Role.TRUSTED:
                expiry_s[port] = min(certificate.expires_s, expiry_s.get(port, certificate.expires_s))
        families: list[Metric] = [family] if family.samples else []
        if Port.CLIENT in expiry_s:
            text = "Unix time at which the certificate chain of the client port expires."
            families.append(gauge(SERVER_METRIC, text, expiry_s[Port.CLIENT]))
        if peer_tls is not None:
            accepted_until_s = peer_tls.examine().expires_s
            text = "Unix time at which the peer certificate chain expires; 0 if peers reject it."
            families.append(gauge(PEER_METRIC, text, min(accepted_until_s, expiry_s.get(Port.PEER, 0))))
        return families


def _context(port: Port, files: TlsFiles) -> ssl.SSLContext:
    if port is Port.STORE:
        return channel_credentials(files.authorities, files.certificate, files.key)
    return server_credentials(*files)


def _issuers(chain: list[Certificate], authorities: list[Certificate]) -> list[Certificate]:
    """Return the CAs presented with the leaf, or else its longest-lived issuer."""
    leaf, *presented = chain
    candidates = [ca for ca in authorities if leaf.is_issued_by(ca) and ca != leaf]
    candidates.sort(key=lambda ca: first_to_expire([ca], authorities).expires_s)
    return presented or candidates[-1:]
