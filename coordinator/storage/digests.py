"""Distinguishes a retried request from a different request that reuses the transaction id.

This makes requests idempotent: a duplicate gets the original response, and different content is rejected.
"""

from hashlib import sha256
from typing import Final

from coordinator.storage.encoding import encode
from coordinator.transaction import Transaction
from quorumlog._protocol.identity import Identity, Match
from quorumlog._protocol.payloads import write_payload

DIGEST_CHARACTERS: Final = 16
"""Long enough to detect the accidental reuse of an id with different content."""


def digest(request: Transaction) -> str:
    """Hash a request's steps as submitted, before topic expansion. The hash still identifies the request
    after a topic's subscribers change or the transaction is removed."""
    if not request.branches and request.model != "workflow":
        return ""
    steps = [
        (branch.branch_id, [*branch.urls.values()], write_payload(branch.payload))
        for branch in request.branches
    ]
    return sha256(encode([steps, _order(request)])).hexdigest()[:DIGEST_CHARACTERS]


def _order(request: Transaction) -> str:
    """Return the part of `custom_data` that must not change. A message's `custom_data` holds only the delay,
    which DTM's Go and Node clients send with the submit."""
    return "" if request.model == "msg" else request.custom_data


def compare(request: Transaction, existing: Transaction) -> Match:
    """Compare a request with the existing transaction of the same id. The request may omit the steps."""
    if request.model != existing.model:
        return Match.OTHER_USE
    by_digest = bool(request.digest and existing.digest)
    return _identity(request, by_digest=by_digest).compare(_identity(existing, by_digest=by_digest))


def _identity(transaction: Transaction, *, by_digest: bool) -> Identity:
    if by_digest:
        return Identity(transaction.fingerprint_hash, [transaction.digest])
    steps = [(transaction.branches, _order(transaction))] if transaction.branches else None
    return Identity(transaction.fingerprint_hash, steps)
