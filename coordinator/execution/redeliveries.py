"""Keeps a saga or message from mixing its payloads with those of an earlier attempt (ADR 0048).

A participant's barrier may report that an earlier attempt with other payloads has already run a step. The
remaining steps are then only *looked up*: participants are asked whether that attempt completed them, and
execute nothing. If it completed them all, the transaction succeeds. Otherwise it needs attention
(`coordinator.execution.reused_ids`). The report is stored together with the outcome of its call, so if a
crash loses both, the retried call receives the report again.
"""

from coordinator.execution import message_attempts
from coordinator.participants.protocol import Answer, Request
from coordinator.transaction import CallKey, CallStatus, Result, Transaction
from quorumlog._protocol.redeliveries import (
    ACTION_DONE,
    CAN_LOOK_UP_PARAMETER,
    LOOKED_UP_OPS,
    NEEDS_TRY_PARAMETER,
    RESTORED_PARAMETER,
    TIMES_PARAMETER,
)
from quorumlog._protocol.refusals import Refusal


def add_parameters(request: Request, transaction: Transaction, times: str) -> None:
    """Add the parameters that a request's barrier needs to recognize an earlier attempt. `times` is the
    digest of the timestamps in its payloads."""
    if transaction.attempt_digests:
        message_attempts.select_attempt(request)
        return
    if transaction.earlier_digest:
        request.fingerprint_hash = ""  # so that the barrier compares the digests
        if request.op in LOOKED_UP_OPS:
            request.digest, request.extra_parameters = transaction.earlier_digest, {ACTION_DONE: "1"}
        return
    request.extra_parameters = more = {CAN_LOOK_UP_PARAMETER: "1"} if transaction.can_look_up else {}
    if times:
        more[TIMES_PARAMETER] = times
    if transaction.needs_tries and request.op == "confirm":
        more[NEEDS_TRY_PARAMETER] = "1"
    if transaction.restored_unix_s and not (request.op == "compensate" and _is_full_rollback(transaction)):
        more[RESTORED_PARAMETER] = str(transaction.restored_unix_s)


def record_committed_digest(message: Transaction, digest: str) -> None:
    """Record the digest that a message's sender committed with. `digest` is "" if the sender sent none."""
    if digest and message.model == "msg" and message.payload_digest not in ("", digest):
        message.earlier_digest = digest


def receive(transaction: Transaction, key: CallKey, answer: Answer) -> Result:
    """Record an earlier attempt that a response reports, and return the result to record for the call.

    Returns LOST to have the call repeated immediately as a look-up.
    """
    if key.op not in LOOKED_UP_OPS or answer.digest != transaction.payload_digest:
        return answer.result
    if answer.result is Result.REFUSED and not transaction.earlier_digest:
        reported = Refusal.parse(answer.detail).earlier_digest(transaction.payload_digest)
        if reported and transaction.attempt_digests:  # a second attempt was added since this check-back
            return Result.LOST
        if reported and not _has_concurrent_success(transaction, key):
            transaction.earlier_digest = reported
    return Result.LOST if transaction.earlier_digest else answer.result


def _has_concurrent_success(transaction: Transaction, key: CallKey) -> bool:
    """Return whether a call that may run concurrently with `key` has succeeded. If so, the earlier attempt
    could have reached `key` without making that call."""
    step = key.branch_id.partition("-")[0]  # the same for all subscribers of a topic
    are_concurrent = transaction.options.concurrent or key.op != "action"
    return any(
        other.op == key.op and (are_concurrent or other.branch_id.partition("-")[0] == step)
        for other, call in transaction.calls.items()
        if call.status is CallStatus.SUCCEED and call.was_made
    )


def _is_full_rollback(saga: Transaction) -> bool:
    """Return whether a rollback compensates every step, regardless of an earlier attempt's progress.

    This requires a response to every action, since only a response proves that the earlier attempt had the
    same step.
    """
    for branch in reversed(saga.branches):
        action = saga.call(CallKey(branch.branch_id, "action"))
        is_compensated = action.status is CallStatus.SUCCEED and branch.urls.get("compensate")
        if not (is_compensated or action.status is CallStatus.FAILED):
            return False
    return True
