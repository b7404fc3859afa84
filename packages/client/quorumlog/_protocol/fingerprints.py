"""Fingerprints: program-supplied identifiers for the work of a transaction (ADR 0048).

If two uses of an id both have a fingerprint, the fingerprints alone decide whether the second use is a retry.
Only a hash leaves the program. Services keep it for months, so the algorithm must not change.
"""

import json
import re
from hashlib import sha256
from typing import Final

from .errors import BadRequest
from .fields import Fields

PARAMETER: Final = "quorumlog_fingerprint"
"""The query parameter that carries the hash in a call."""
FIELD: Final = "fingerprint_hash"
"""The field that holds the hash in requests, records and claims."""
HASH_CHARACTERS: Final = 24
"""The length of a hash. It must fit in the barrier's `trans_type` column, with the kind and the digest."""
ENDPOINTS: Final = {"prepare": "prepareWithFingerprint", "submit": "submitWithFingerprint"}
"""Aliases for fingerprinted requests. A server that would ignore the field, like DTM, doesn't serve them."""

_HASH: Final = re.compile(f"[0-9a-f]{{{HASH_CHARACTERS}}}")


def hash_fingerprint(gid: str, fingerprint: str | None) -> str:
    """Return the hash of a fingerprint, or "" for None. Raises TypeError or ValueError."""
    if fingerprint is None:
        return ""
    if not isinstance(fingerprint, str):
        raise TypeError(f"fingerprint must be a str or None, not {type(fingerprint).__name__}")
    if not fingerprint:
        raise ValueError("fingerprint must not be empty: pass None to omit it")
    return sha256(json.dumps([gid, fingerprint]).encode()).hexdigest()[:HASH_CHARACTERS]


def read_hash(fields: Fields) -> str:
    """Return the hash in a request, or "" if it has none. Raises BadRequest."""
    value = fields.text(FIELD)
    if value and not _HASH.fullmatch(value):
        raise BadRequest(f"{FIELD} must be {HASH_CHARACTERS} lowercase hexadecimal digits")
    return value
