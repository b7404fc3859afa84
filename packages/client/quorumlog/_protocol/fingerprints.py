"""Fingerprints, with which a program states what identifies the work of a transaction (ADR 0048).

If two uses of an id both have one, the fingerprints alone decide whether the second is a retry. Only a hash
leaves the program. Services keep it for months, so the way to compute it is fixed.
"""

from __future__ import annotations

import json
import re
from hashlib import sha256
from typing import Final

from .errors import BadRequest
from .fields import Fields

PARAMETER: Final = "quorumlog_fingerprint"
"""The query parameter with which a call carries the hash."""
FIELD: Final = "fingerprint_hash"
"""The field that has it in requests, records and claims."""
HASH_CHARACTERS: Final = 24
"""The length of a hash. It must fit in the barrier's column `trans_type`, beside the kind and the digest."""
ENDPOINTS: Final = {"prepare": "prepareWithFingerprint", "submit": "submitWithFingerprint"}
"""Aliases for requests with a fingerprint. A server that would ignore the field, such as DTM, lacks them."""

_HASH: Final = re.compile(f"[0-9a-f]{{{HASH_CHARACTERS}}}")


def hash_fingerprint(gid: str, fingerprint: str | None) -> str:
    """Return the hash of a fingerprint; "" for None. Raises TypeError or ValueError."""
    if fingerprint is None:
        return ""
    if not isinstance(fingerprint, str):
        raise TypeError(f"fingerprint must be a str or None, not {type(fingerprint).__name__}")
    if not fingerprint:
        raise ValueError("fingerprint must not be empty: pass None to have none")
    return sha256(json.dumps([gid, fingerprint]).encode()).hexdigest()[:HASH_CHARACTERS]


def read_hash(fields: Fields) -> str:
    """Return the hash in a request; "" if it has none. Raises BadRequest."""
    value = fields.text(FIELD)
    if value and not _HASH.fullmatch(value):
        raise BadRequest(f"{FIELD} must be {HASH_CHARACTERS} lowercase hexadecimal digits")
    return value
