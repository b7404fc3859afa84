"""Hashes that identify a retried workflow start (ADR 0048).

                  for the coordinator and its tombstones    for barriers, without credentials and timestamps
    as written    fingerprint                               payload_digest
    canonical     canonical_hash                            canonical_payload_digest

The arguments are hashed both as the caller wrote them and in a canonical form. Two starts match if they share
a hash. The canonical hash is sent only if it differs from the other one. Barriers also compare the timestamps
of the canonical form, by `payload_times`.
The `fingerprint` field is unrelated to the `fingerprint` argument, which is sent as `fingerprint_hash`.
"""

import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final

from . import fingerprints, payload_digests, redeliveries

NEVER_STARTED: Final = "(never started)"
CANCELLED_BEFORE_START: Final = "cancelled before its start"
"""The function name and rollback reason of a tombstone workflow, which exists to reject a late start."""

CANONICAL_HASH: Final = "canonical_hash"
CANONICAL_DIGEST: Final = "canonical_payload_digest"
CANONICAL_PARAMETER: Final = "quorumlog_canonical"
"""The query parameter that carries the canonical digest in a call."""
FOR_BARRIERS: Final = {
    payload_digests.FIELD: payload_digests.PARAMETER,
    CANONICAL_DIGEST: CANONICAL_PARAMETER,
    payload_digests.TIMES_FIELD: redeliveries.TIMES_PARAMETER,
    fingerprints.FIELD: fingerprints.PARAMETER,
    redeliveries.CAN_LOOK_UP_FIELD: redeliveries.CAN_LOOK_UP_PARAMETER,
    redeliveries.RESTORED_FIELD: redeliveries.RESTORED_PARAMETER,
}
"""Maps the fields that a worker receives with a claim to the query parameters that pass them to barriers."""
WITH_FINGERPRINT: Final = "start_with_fingerprint"
"""An alias of the `start` command and route, for starts with a fingerprint. Outboxes store it."""


def hash_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return a hash of parsed JSON that does not depend on the order of keys."""
    return sha256(json.dumps([args, kwargs], sort_keys=True).encode()).hexdigest()[:32]
