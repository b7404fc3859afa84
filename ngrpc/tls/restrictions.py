"""TLS requirements beyond a trusted certificate: versions, cipher suites, names and revocation.

Python has no callback for verifying certificates, so names and revocation are checked as the last step of
`do_handshake`, before any data is read.
"""

import ipaddress
import re
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

_PEM_CRL: Final = re.compile(rb"-----BEGIN X509 CRL.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)


class Restrictions(NamedTuple):
    """TLS restrictions, all off by default. The last three fields apply to the peer's certificate."""

    min_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    max_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
    ciphers: tuple[str, ...] = ()
    """TLS 1.2 cipher suites, by their OpenSSL names. TLS 1.3 suites are not configurable."""
    crl: str = ""
    """The path of a certificate revocation list."""
    common_names: tuple[str, ...] = ()
    """The certificate must have one of these as its common name."""
    hosts: tuple[str, ...] = ()
    """The certificate must be valid for one of these host names or IP addresses."""

    @property
    def needs_certificate(self) -> bool:
        return bool(self.crl or self.common_names or self.hosts)

    def apply(self, context: ssl.SSLContext) -> None:
        """Restrict the connections of `context`. Raises OSError and ValueError."""
        context.minimum_version = max(context.minimum_version, self.min_version)
        if self.max_version != UNRESTRICTED.max_version:
            context.maximum_version = self.max_version
        if self.ciphers:
            try:
                context.set_ciphers(":".join(self.ciphers))
            except ssl.SSLError:
                raise ValueError(f"OpenSSL has none of the cipher suites {', '.join(self.ciphers)}") from None
        if self.needs_certificate:
            revoked = revoked_serials(self.crl) if self.crl else frozenset()
            _after_handshake(context, partial(self._check_peer, revoked))

    def _check_peer(self, revoked: frozenset[int], connection: ssl.SSLObject | ssl.SSLSocket) -> str | None:
        """Return the reason to reject the peer's certificate, or None."""
        certificate: Mapping[str, Any] | None = connection.getpeercert()
        if not certificate:
            return "no certificate was presented"
        if revoked and any(serial in revoked for serial in _serials(connection)):
            return "it is revoked"
        names = [value for part in certificate["subject"] for key, value in part if key == "commonName"]
        name = names[-1] if names else ""  # as in Go
        if self.common_names and name not in self.common_names:
            return f"its common name {name!r} is not allowed"
        alternatives = certificate.get("subjectAltName", ())
        if self.hosts and not any(_matches(host, *san) for host in self.hosts for san in alternatives):
            return "it matches none of the allowed hosts"
        return None


UNRESTRICTED: Final = Restrictions()


def revoked_serials(path: str) -> frozenset[int]:
    """Return the serial numbers in a file with one certificate revocation list in DER, or any number in PEM.

    The file is trusted as it is, as in etcd. OpenSSL's own check would refuse every client once the list is
    out of date, and every client of a CA that has issued no list. Raises OSError and ValueError, which name
    the file.
    """
    from cryptography import x509  # imported late: it takes 40 ms and 10 MB

    content = Path(path).read_bytes()
    try:
        lists = [*map(x509.load_pem_x509_crl, _PEM_CRL.findall(content))] or [x509.load_der_x509_crl(content)]
        return frozenset(entry.serial_number for crl in lists for entry in crl)
    except (ValueError, x509.InvalidVersion) as error:
        raise ValueError(f"{path} is not a certificate revocation list in PEM or DER") from error


def _after_handshake(context: ssl.SSLContext, check: Callable[[Any], str | None]) -> None:
    """Make the handshakes of `context` fail if `check(connection)` returns a reason."""

    class Object(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            if reason := check(self):
                with suppress(ssl.SSLError):
                    self.unwrap()  # the peer already considers the connection established
                raise _refusal(reason)

    class Socket(ssl.SSLSocket):
        def do_handshake(self, block: bool = False) -> None:
            super().do_handshake(block)
            if reason := check(self):
                raise _refusal(reason)

    context.sslobject_class, context.sslsocket_class = Object, Socket


def _refusal(reason: str) -> ssl.SSLCertVerificationError:
    error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {reason}")
    error.reason, error.verify_message = "CERTIFICATE_VERIFY_FAILED", reason
    return error


def _serials(connection: Any) -> list[int]:
    """Return the serial numbers of the certificates that the peer presented."""
    # The public method returns the certificates undecoded.
    chain = connection._sslobj.get_unverified_chain() or ()
    decoded = [connection.getpeercert(), *(certificate.get_info() for certificate in chain)]
    return [int(certificate["serialNumber"], 16) for certificate in decoded]


def _matches(host: str, kind: str, name: str) -> bool:
    """Return whether a subject alternative name is valid for `host`."""
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        host = host.lower().removesuffix(".")
        return kind == "DNS" and name.lower() in (host, f"*.{host.partition('.')[2]}")
    with suppress(ValueError):
        return kind == "IP Address" and ipaddress.ip_address(name.strip()) == address
    return False
