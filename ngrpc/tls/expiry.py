"""When a certificate chain stops being accepted: with the first of its certificates to expire.

A file of CAs may hold several, for example the old and the new one during a rotation. Issuers are matched by
name and key identifier, as OpenSSL does. No signature is verified, so this must never grant access.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

_PEM: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----[^-]*-----END [A-Z0-9 ]*-----")
_BY_EXPIRY: Final = attrgetter("expires_s")


class Certificate(NamedTuple):
    expires_s: float
    """Unix time."""
    common_name: str
    subject: bytes
    issuer: bytes
    key: bytes
    key_id: bytes | None
    issuer_key_id: bytes | None

    def is_issued_by(self, other: Certificate) -> bool:
        has_other_key = self.issuer_key_id and other.key_id and self.issuer_key_id != other.key_id
        return self.issuer == other.subject and not has_other_key


def from_pem(pem: bytes) -> list[Certificate]:
    """Return the certificates of a PEM file in their order, except those that cannot be parsed."""
    # Imported late: it takes 40 ms and 10 MB, which a process without TLS does not need.
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    def parse(certificate: x509.Certificate) -> Certificate:
        extensions = {type(each.value): each.value for each in certificate.extensions}
        own, issuers = extensions.get(x509.SubjectKeyIdentifier), extensions.get(x509.AuthorityKeyIdentifier)
        names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        return Certificate(
            expires_s=certificate.not_valid_after_utc.timestamp(),
            common_name=str(names[-1].value) if names else "",
            subject=certificate.subject.public_bytes(),
            issuer=certificate.issuer.public_bytes(),
            key=certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
            key_id=own and own.key_identifier,
            issuer_key_id=issuers and issuers.key_identifier,
        )

    found = []
    for block in _PEM.findall(pem):
        with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension):
            found.append(parse(x509.load_pem_x509_certificate(block)))
    return found


def first_to_expire(chain: Sequence[Certificate], authorities: Sequence[Certificate]) -> Certificate:
    """Return the certificate that ends `chain`: one of its own, or of the `authorities` that have issued
    them. Of several that fit as an issuer, the one that lasts longest counts: it has renewed the others."""

    def end_of(certificate: Certificate) -> Certificate:
        if certificate not in ends:
            ends[certificate] = certificate  # CAs may have signed each other
            issuers = [] if certificate.is_issued_by(certificate) else authorities
            found = (end_of(each) for each in issuers if certificate.is_issued_by(each))
            last = max(found, key=_BY_EXPIRY, default=certificate)
            ends[certificate] = min(certificate, last, key=_BY_EXPIRY)
        return ends[certificate]

    ends: dict[Certificate, Certificate] = {}
    return min(map(end_of, chain), key=_BY_EXPIRY)


def next_to_expire(authorities: Sequence[Certificate], now_s: float) -> Certificate:
    """Return the trusted CA that expires next, since anybody may have a certificate of it. One that is also
    there in a renewed form does not count, nor does one that has expired, unless all have."""
    renewed = {(each.subject, each.key): each for each in sorted(authorities, key=_BY_EXPIRY)}.values()
    valid = [each for each in renewed if each.expires_s > now_s]
    return min(valid, key=_BY_EXPIRY) if valid else max(renewed, key=_BY_EXPIRY)
