"""Reads the serial numbers in a certificate revocation list (CRL, RFC 5280).

The file is trusted as it is, as in etcd. OpenSSL's own check would refuse every client once the list is out
of date, and every client of a CA that has issued no list.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_PEM: Final = re.compile(rb"-----BEGIN X509 CRL-----([^-]*)-----END X509 CRL-----")
_INTEGER: Final = 0x02
_SEQUENCE: Final = 0x30
_TIMES: Final = (0x17, 0x18)
"""UTCTime and GeneralizedTime."""
_LONG_FORM: Final = 0x80


def revoked_serials(path: str) -> frozenset[int]:
    """Return the serial numbers in a file with one CRL in DER, or any number in PEM.

    Raises OSError and ValueError, which name the file.
    """
    content = Path(path).read_bytes()
    try:
        blocks = _PEM.findall(content)
        if len(blocks) != content.count(b"-----BEGIN X509 CRL"):
            raise ValueError("the last list is cut off")
        lists = map(base64.b64decode, blocks) if blocks else [content]
        return frozenset(serial for encoded in lists for serial in _serials(encoded))
    except ValueError as error:
        raise ValueError(f"{path} is not a certificate revocation list in PEM or DER") from error


def _serials(encoded: bytes) -> Iterator[int]:
    [(_, certificate_list)] = _elements(encoded)
    (_, signed), _algorithm, _signature = _elements(certificate_list)
    # The version is optional. A certificate has its two times inside a sequence, so it fails this check.
    _algorithm, _issuer, (tag, _this_update), *rest = (one for one in _elements(signed) if one[0] != _INTEGER)
    if tag not in _TIMES:
        raise ValueError("the time of the update is missing")
    for entries in (content for tag, content in rest if tag == _SEQUENCE):
        for _, entry in _elements(entries):
            (_, serial), *_ = _elements(entry)
            yield int.from_bytes(serial, signed=True)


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
