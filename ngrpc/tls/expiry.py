"""Computes when a certificate chain expires, which is the earliest expiry of any of its certificates.

A CA file may hold several CAs, for example the old and the new CA during a rotation. Issuers are matched by
name and key identifier, as OpenSSL does. No signature is verified, so this must never grant access.

The few fields needed are parsed here, because `cryptography` rejects some certificates that OpenSSL accepts,
for example with trust settings or an irregular extension, and their expiry would go unnoticed.
"""

import base64
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from operator import attrgetter
from typing import Final, NamedTuple

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_UTC_TIME: Final = 0x17
_SEQUENCE: Final = 0x30
_LONG_FORM: Final = 0x80
_EXTENSIONS: Final = 0xA3
_KEY_IDENTIFIER: Final = 0x80
_COMMON_NAME: Final = bytes.fromhex("550403")
_SUBJECT_KEY_ID: Final = bytes.fromhex("551d0e")
_AUTHORITY_KEY_ID: Final = bytes.fromhex("551d23")
_BY_EXPIRY: Final = attrgetter("expires_s")


class Certificate(NamedTuple):
    expires_s: float
    """Unix time."""
    common_name: str
    subject: bytes
    issuer: bytes
    key: bytes
    key_id: bytes
    issuer_key_id: bytes
    """Empty if absent, like `key_id`."""

    def is_issued_by(self, other: Certificate) -> bool:
        has_other_key = self.issuer_key_id and other.key_id and self.issuer_key_id != other.key_id
        return self.issuer == other.subject and not has_other_key


def from_pem(pem: bytes) -> list[Certificate]:
    """Return the certificates of a PEM file in order, skipping any that cannot be parsed."""
    certificates = []
    for block in _PEM.findall(pem):
        with suppress(ValueError):
            certificates.append(_parse(base64.b64decode(block)))
    return certificates


def first_to_expire(chain: Sequence[Certificate], authorities: Sequence[Certificate]) -> Certificate:
    """Return the first certificate to expire in `chain` or among its issuers in `authorities`. If several
    issuers match, use the last to expire, since it is a renewal of the others."""

    def first_expiring(certificate: Certificate) -> Certificate:
        if certificate not in limits:
            limits[certificate] = certificate  # CAs may have signed each other
            issuers = [] if certificate.is_issued_by(certificate) else authorities
            issuer_limits = (first_expiring(issuer) for issuer in issuers if certificate.is_issued_by(issuer))
            last = max(issuer_limits, key=_BY_EXPIRY, default=certificate)
            limits[certificate] = min(certificate, last, key=_BY_EXPIRY)
        return limits[certificate]

    limits: dict[Certificate, Certificate] = {}
    return min(map(first_expiring, chain), key=_BY_EXPIRY)


def next_to_expire(authorities: Sequence[Certificate], now_s: float) -> Certificate:
    """Return the trusted CA that expires next, since any peer's certificate may depend on it. Ignore CAs
    whose renewal is also present, and expired CAs unless all have expired."""
    renewed = {(ca.subject, ca.key): ca for ca in sorted(authorities, key=_BY_EXPIRY)}.values()
    valid = [ca for ca in renewed if ca.expires_s > now_s]
    return min(valid, key=_BY_EXPIRY) if valid else max(renewed, key=_BY_EXPIRY)


def _parse(der: bytes) -> Certificate:
    """Parse a certificate in DER. Raises ValueError."""
    (_, certificate), *_ = _elements(der)
    (_, signed), *_ = _elements(certificate)
    _algorithm, issuer, validity, subject, key = _elements_with_tag(signed, _SEQUENCE)
    _not_before, (tag, not_after) = _elements(validity)
    year = "%y" if tag == _UTC_TIME else "%Y"
    extensions = {
        identifier: content
        for wrapped in _elements_with_tag(signed, _EXTENSIONS)
        for listed in _elements_with_tag(wrapped, _SEQUENCE)
        for identifier, value in _identified_values(listed)
        for _, content in _elements(value)
    }
    names = dict(pair for _, part in _elements(subject) for pair in _identified_values(part))
    return Certificate(
        expires_s=datetime.strptime(not_after.decode(), f"{year}%m%d%H%M%S%z").timestamp(),
        common_name=names.get(_COMMON_NAME, b"").decode(errors="replace"),
        subject=subject,
        issuer=issuer,
        key=key,
        key_id=extensions.get(_SUBJECT_KEY_ID, b""),
        issuer_key_id=next(_elements_with_tag(extensions.get(_AUTHORITY_KEY_ID, b""), _KEY_IDENTIFIER), b""),
    )


def _elements_with_tag(encoded: bytes, wanted: int) -> Iterator[bytes]:
    return (content for tag, content in _elements(encoded) if tag == wanted)


def _identified_values(encoded: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the object identifier and the value of each attribute or extension."""
    for _, entry in _elements(encoded):
        (_, identifier), *_, (_, value) = _elements(entry)
        yield identifier, value


def _elements(encoded: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each of the consecutive DER elements."""
    end = 0
    while end < len(encoded):
        tag, length = encoded[end : end + 2]
        start = end + 2
        if length & _LONG_FORM:
            start += length - _LONG_FORM
            length = int.from_bytes(encoded[end + 2 : start])
        end = start + length
        if end > len(encoded):
            raise ValueError("truncated DER element")
        yield tag, encoded[start:end]
