"""When a certificate chain stops being accepted: with the first of its certificates to expire.

A file of CAs may hold several, for example the old and the new one during a rotation. Issuers are matched by
name and key identifier, as OpenSSL does. No signature is verified, so this must never grant access.

The few fields are read here, and not by `cryptography`. That rejects certificates which OpenSSL accepts, for
example with trust settings or an irregular extension, and their expiry would go unnoticed.
"""

from __future__ import annotations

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
    """Like `key_id`, empty if it has none."""

    def is_issued_by(self, other: Certificate) -> bool:
        has_other_key = self.issuer_key_id and other.key_id and self.issuer_key_id != other.key_id
        return self.issuer == other.subject and not has_other_key


def from_pem(pem: bytes) -> list[Certificate]:
    """Return the certificates of a PEM file in their order, except those that cannot be parsed."""
    found = []
    for block in _PEM.findall(pem):
        with suppress(ValueError):
            found.append(_parse(base64.b64decode(block)))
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


def _parse(der: bytes) -> Certificate:
    """Parse a certificate in DER. Raises ValueError."""
    (_, certificate), *_ = _elements(der)
    (_, signed), *_ = _elements(certificate)
    _algorithm, issuer, validity, subject, key = _tagged(signed, _SEQUENCE)
    _not_before, (tag, not_after) = _elements(validity)
    year = "%y" if tag == _UTC_TIME else "%Y"
    extensions = {
        identifier: content
        for wrapped in _tagged(signed, _EXTENSIONS)
        for listed in _tagged(wrapped, _SEQUENCE)
        for identifier, value in _by_identifier(listed)
        for _, content in _elements(value)
    }
    names = dict(pair for _, part in _elements(subject) for pair in _by_identifier(part))
    return Certificate(
        expires_s=datetime.strptime(not_after.decode(), f"{year}%m%d%H%M%S%z").timestamp(),
        common_name=names.get(_COMMON_NAME, b"").decode(errors="replace"),
        subject=subject,
        issuer=issuer,
        key=key,
        key_id=extensions.get(_SUBJECT_KEY_ID, b""),
        issuer_key_id=next(_tagged(extensions.get(_AUTHORITY_KEY_ID, b""), _KEY_IDENTIFIER), b""),
    )


def _tagged(encoded: bytes, wanted: int) -> Iterator[bytes]:
    return (content for tag, content in _elements(encoded) if tag == wanted)


def _by_identifier(encoded: bytes) -> Iterator[tuple[bytes, bytes]]:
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
            raise ValueError("an element is cut off")
        yield tag, encoded[start:end]
