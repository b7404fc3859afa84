"""Ensures that a message is delivered with the payloads of the attempt that committed (ADR 0048).

A sender may prepare a message several times, with the same fingerprint but different payloads. Each prepare
is an *attempt*. The barrier in the sender's database lets only one attempt commit, and records its digest.
The message stores the steps of only one attempt, but registers every attempt's digest before it can commit.
The message is delivered once the stored steps are known to belong to the attempt that committed.

The effect of a submit depends on which attempt it reports as committed:

* The stored attempt: the message is submitted.
* The submitter's own attempt: its steps replace the stored ones, and the same write submits the message.
* Another registered attempt: the message waits for that attempt's submit.
* An attempt that the cluster lost: the message is submitted, but only looked up (`redeliveries.py`).
* None: the coordinator sends its check-backs now. If the stored attempt did not commit, it adopts the
  submitter's steps and checks again.

Without a submit, the coordinator sends the sender three yes-or-no queries (check-backs):

1. Did any attempt commit? This query carries the fingerprint. If not, the message is rolled back.
2. Did an attempt with a made-up digest commit? If so, the sender's handler does not compare digests, and the
   message needs an operator's attention.
3. Did the stored attempt commit? If not, only the sender has the right payloads, so it also needs attention.

A message that needs attention stays prepared, so the committed attempt can still submit it.
"""

import json
from typing import Final

from coordinator.models.message import ATTEMPT_CHECK_BACK, CHECK_BACK, CONTROL_CHECK_BACK
from coordinator.participants.protocol import Request
from coordinator.transaction import Call, CallKey, CallStatus, Result, Status, Transaction
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.payload_digests import branch_digests
from quorumlog._protocol.refusals import ID_REUSED

EXTRA_CHECK_BACKS: Final = (CONTROL_CHECK_BACK, ATTEMPT_CHECK_BACK)
ATTEMPTS_MAX: Final = 100
"""The limit on attempts per message. Each write of an undecided message includes all their digests."""


def admit(message: Transaction, request: Transaction, *, accepts_digest: bool) -> str | None:
    """Register an attempt, and return the digest under which it may commit; None if it must not commit.

    Normally this is the attempt's own payload digest. Two attempts may have the same one (digests ignore
    timestamps, for example), and the later one is then assigned a new digest. That requires a sender that
    `accepts_digest`.
    """
    known_attempts = message.attempt_digests or {message.digest: message.payload_digest}
    digest = known_attempts.get(request.digest)
    if digest is None:
        if len(known_attempts) >= ATTEMPTS_MAX:
            return None
        digest = request.payload_digest
        if digest in known_attempts.values():
            digest = branch_digests(message.gid, json.dumps([digest, len(known_attempts)])).payload
    is_deliverable = request.branches or request.digest == message.digest
    if not (
        is_deliverable and message.payload_digest and (accepts_digest or digest == request.payload_digest)
    ):
        return None
    message.attempt_digests, message.earlier_digest = {**known_attempts, request.digest: digest}, ""
    return digest or None


def submit(message: Transaction, request: Transaction, committed: str) -> bool:
    """Apply a submit to a prepared message with several attempts. Return whether it is submitted now.

    `committed` is the digest of the attempt that has committed; "" if the sender did not report it.
    """
    request_digest = message.attempt_digests.get(request.digest) if request.branches else None
    if not committed:
        message.calls.setdefault(CHECK_BACK, Call()).status = CallStatus.SUCCEED  # an attempt committed
        check_back = message.call(ATTEMPT_CHECK_BACK)
        if (
            request_digest
            and request_digest != message.payload_digest
            and check_back.last_result is Result.REFUSED
            and not check_back.is_running
        ):
            _adopt_steps(message, request, request_digest)
            check_back.last_result, check_back.retry_at, check_back.failures = None, 0, 0
        return False
    if committed != message.payload_digest and committed in message.attempt_digests.values():
        if committed != request_digest:
            return False
        _adopt_steps(message, request, committed)
    message.attempt_digests = {}
    return True


def must_resubmit(message: Transaction, request: Transaction) -> bool:
    """Return whether the sender must repeat its submit. This is the case while a check-back is still
    determining which attempt committed, since the message may then need this request's steps."""
    is_checking_back = message.is_done(CHECK_BACK) and not any(
        message.call(key).failures for key in EXTRA_CHECK_BACKS
    )
    return message.status is Status.PREPARED and is_checking_back and request.digest != message.digest


def select_attempt(request: Request) -> None:
    """Set the digest and fingerprint that tell the sender which attempt a check-back asks about."""
    key = CallKey(request.branch_id, request.op)
    if key in EXTRA_CHECK_BACKS:
        request.fingerprint_hash = ""
    if key == CONTROL_CHECK_BACK:
        request.digest = branch_digests(request.gid, "no attempt").payload


def receive(message: Transaction, key: CallKey, result: Result) -> CallStatus:
    """Handle the result of one of `EXTRA_CHECK_BACKS`. Return the new status of the call."""
    if result is (Result.REFUSED if key == CONTROL_CHECK_BACK else Result.DONE):
        return CallStatus.SUCCEED
    if result in (Result.DONE, Result.REFUSED) and message.status is Status.PREPARED:
        message.last_error = f"{key}: its {ID_REUSED} by an attempt with other payloads. {_advice(key)}"
    return CallStatus.PREPARED


def _advice(key: CallKey) -> str:
    stop = tx_command("stop", "ID", options="--reason TEXT")
    by_hand = f"run `{stop}` and deliver its payloads by hand"
    if key == ATTEMPT_CHECK_BACK:
        return f"That one has committed but was not submitted. Send it again, or {by_hand}"
    done = tx_command("done", "ID", str(key), options="--reason TEXT")
    return (
        "The check-back does not tell which one has committed. If that has the stored payloads, run"
        f" `{done}`. Otherwise {by_hand}"
    )


def _adopt_steps(message: Transaction, request: Transaction, payload_digest: str) -> None:
    message.branches, message.digest, message.payload_digest = (
        request.branches,
        request.digest,
        payload_digest,
    )
    message.last_error = ""
