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

from ngrpc.tls.der import GENERALIZED_TIME, INTEGER, SEQUENCE, UTC_TIME, elements

_PEM: Final = re.compile(rb"-----BEGIN X509 CRL-----([^-]*)-----END X509 CRL-----")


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
    [(_, certificate_list)] = elements(encoded)
    (_, signed), _algorithm, _signature = elements(certificate_list)
    # The version is optional. A certificate has its two times inside a sequence, so it fails this check.
    _algorithm, _issuer, (tag, _this_update), *rest = (one for one in elements(signed) if one[0] != INTEGER)
    if tag not in (UTC_TIME, GENERALIZED_TIME):
        raise ValueError("the time of the update is missing")
    for entries in (content for tag, content in rest if tag == SEQUENCE):
        for _, entry in elements(entries):
            (_, serial), *_ = elements(entry)
            yield int.from_bytes(serial, signed=True)
