"""What follows when a barrier refuses a call because another transaction has had its id (ADR 0048).

The refused step has done nothing. Other steps may only seem to be done: a participant that compares no
digests takes them for duplicates. Their compensations would then undo the work of the earlier transaction.

If that work stands, the transaction does not end until an operator has seen it. A refusal and its flag are
stored in one write, so after a crash the call is retried and refused again.

    who is refused                              status     the call
    ------------------------------------------  ---------  ---------------------------------------
    a saga that has other steps to compensate   submitted  is retried, even if no work stands
    any other saga                              aborting   is over; `coordinator.models.saga` waits
    a message's sender or check-back            prepared   the check-back is retried
    a message's step, a confirm or a cancel     unchanged  is retried
    a look-up (`redeliveries.py`)               submitted  is retried
"""

from __future__ import annotations

from coordinator.models.message import CHECK_BACK
from coordinator.transaction import Call, CallKey, CallStatus, Result, Status, Transaction
from quorumlog._protocol.answers import NO_RECORD
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.payload_digests import ID_REUSED, NO_WORK_STANDS, WORK_STANDS, is_reuse_refusal
from quorumlog._protocol.redeliveries import BEFORE_RESTORE, LOOKED_UP_OPS


def is_refusal(transaction: Transaction, detail: str) -> bool:
    """Return whether the text of a refusal says that another transaction has had this id."""
    if transaction.model == "tcc":  # each branch has its own digest
        return ID_REUSED in detail
    if transaction.restored_unix_s and transaction.status is Status.ABORTING and BEFORE_RESTORE in detail:
        return True
    earlier = transaction.earlier_digest
    if earlier and (NO_RECORD in detail or is_reuse_refusal(detail, earlier)):
        return True
    return is_reuse_refusal(detail, transaction.payload_digest)


def refuse(transaction: Transaction, key: CallKey, detail: str) -> CallStatus:
    """Handle such a refusal before it is recorded. Return the new status of the call."""
    if transaction.earlier_digest and key.op in LOOKED_UP_OPS:
        _flag_look_up(transaction, key, detail)
        return CallStatus.PREPARED
    is_step = transaction.model == "saga" and key.op in ("action", "compensate")
    if not is_step or (transaction.status is Status.SUBMITTED and _may_compensate(transaction, key)):
        _flag(transaction, key, detail, can_roll_back=is_step)
        return CallStatus.PREPARED
    if NO_WORK_STANDS not in detail and not _has_operator_decided(transaction, key):
        _flag(transaction, key, detail)
        if not transaction.status.is_final:
            transaction.status, transaction.rollback_reason = Status.ABORTING, _finding(detail)
    if key.op == "compensate":
        return CallStatus.SUCCEED  # this saga has nothing to undo there
    transaction.calls[CallKey(key.branch_id, "compensate")] = Call(CallStatus.SUCCEED)
    return CallStatus.FAILED


def hold_message(transaction: Transaction, reason: str) -> bool:
    """Flag a message whose sender aborts it because earlier work stands. Return whether it must wait."""
    if transaction.model != "msg":
        return False
    if is_refusal(transaction, reason) and NO_WORK_STANDS not in reason:
        _flag(transaction, CHECK_BACK, reason)
    return bool(transaction.last_error)


def _flag(transaction: Transaction, key: CallKey, detail: str, *, can_roll_back: bool = False) -> None:
    """Tell an operator of such a refusal, and what to do."""
    if not transaction.status.is_final:
        stop, rollback = (tx_command(verb, "ID", options="--reason TEXT") for verb in ("stop", "rollback"))
        transaction.last_error = (
            f"{key}: {_finding(detail)}. Check what each participant has done, and run `{stop}`"
            + f", or `{rollback}` to compensate the other steps" * can_roll_back
        )


def _flag_look_up(transaction: Transaction, key: CallKey, detail: str) -> None:
    """Tell an operator that the earlier attempt has not done a step, unless it may have done its fallback."""
    branch = transaction.branch(key.branch_id)
    if transaction.status.is_final or (key.op == "then" and branch and "instead" in branch.urls):
        return
    done = tx_command("done", "ID", str(key), options="--reason TEXT")
    if WORK_STANDS in detail:
        advice = "A retry has done it with its own payload. Correct that by hand to the first values"
    else:
        advice = "Check the participant, do the step by hand with that attempt's values"
    transaction.last_error = (
        f"{key}: its {ID_REUSED} by an attempt with other payloads, whose work stands, but which has not done"
        f" this step. {advice}, and run `{done}`"
    )


def _finding(detail: str) -> str:
    if BEFORE_RESTORE in detail:
        return BEFORE_RESTORE
    said = (text for text in (WORK_STANDS, NO_WORK_STANDS) if text in detail)
    return f"its {ID_REUSED} with another payload; {next(said, 'earlier work stands, unless it was undone')}"


def _has_operator_decided(saga: Transaction, key: CallKey) -> bool:
    """Return whether the saga was flagged for this step before. Only an operator rolls such a saga back."""
    action = saga.call(CallKey(key.branch_id, "action"))
    was_flagged = action.last_result is Result.REFUSED and action.status is not CallStatus.FAILED
    return was_flagged and saga.status is Status.ABORTING


def _may_compensate(saga: Transaction, refused: CallKey) -> bool:
    """Return whether a rollback could call the compensation of another step."""
    return any(
        key.op == "action"
        and key != refused
        and (call.status is CallStatus.SUCCEED or (call.was_made and not call.is_write_ahead))
        and saga.url(CallKey(key.branch_id, "compensate"))
        for key, call in saga.calls.items()
    )
