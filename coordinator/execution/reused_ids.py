"""Handles calls that a barrier refuses because an earlier transaction used the same id (ADR 0048).

The refused step had no effect. Other steps may only appear to be done, because a participant that does not
compare digests treats them as duplicates. Compensating them would undo the earlier transaction's work. So if
that work may still be in effect, the transaction is flagged, and does not finish until an operator has
reviewed it.

The refusal and the flag are stored in one write. After a crash, the call is retried and refused again.
"""

from coordinator.models.message import CHECK_BACK
from coordinator.reasons import Reason
from coordinator.transaction import Call, CallKey, CallStatus, Result, Status, Transaction
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.redeliveries import LOOKED_UP_OPS
from quorumlog._protocol.refusals import BEFORE_RESTORE, ID_REUSED, NO_WORK_STANDS, WORK_STANDS, Refusal


def is_reuse(transaction: Transaction, refusal: Refusal) -> bool:
    if transaction.model == "tcc":  # each branch has its own digest
        return refusal.is_id_reused
    if transaction.restored_unix_s and transaction.status is Status.ABORTING and refusal.is_before_restore:
        return True
    earlier = transaction.earlier_digest
    if earlier and (refusal.has_no_record or refusal.is_reuse(earlier)):
        return True
    return refusal.is_reuse(transaction.payload_digest)


def refuse(transaction: Transaction, key: CallKey, refusal: Refusal) -> CallStatus:
    """Handle an id-reuse refusal before it is recorded. Return the call's new status."""
    if transaction.earlier_digest and key.op in LOOKED_UP_OPS:
        _flag_look_up(transaction, key, refusal)
        return CallStatus.PREPARED
    is_step = transaction.model == "saga" and key.op in ("action", "compensate")
    if not is_step or (transaction.status is Status.SUBMITTED and _may_compensate(transaction, key)):
        _flag(transaction, key, refusal, can_roll_back=is_step)
        return CallStatus.PREPARED
    if not refusal.no_work_stands and not _has_operator_decided(transaction, key):
        _flag(transaction, key, refusal)
        if not transaction.status.is_final:
            transaction.status, transaction.rollback_reason = Status.ABORTING, _describe_reuse(refusal)
    if key.op == "compensate":
        return CallStatus.SUCCEED  # this saga has nothing to undo there
    transaction.calls[CallKey(key.branch_id, "compensate")] = Call(CallStatus.SUCCEED)
    return CallStatus.FAILED


def hold_message(transaction: Transaction, reason: str) -> bool:
    """Flag a message if its sender aborted it because earlier work under the same id may still be in effect.
    Return whether the message must wait for an operator."""
    if transaction.model != "msg":
        return False
    refusal = Refusal.parse(reason)
    if is_reuse(transaction, refusal) and not refusal.no_work_stands:
        _flag(transaction, CHECK_BACK, refusal)
    return bool(transaction.last_error)


def add_reuse_warning(transaction: Transaction) -> None:
    """If the transaction is flagged, add to its rollback reason that earlier work may still be in effect.

    The flag is cleared when the transaction finishes, but an initiator that retries later reads the reason.
    """
    flag, reason = Reason(transaction.last_error).refusal, Refusal.parse(transaction.rollback_reason)
    if transaction.status is Status.ABORTING and flag.work_may_stand and not reason.work_may_stand:
        transaction.rollback_reason += f"; its {ID_REUSED}, and that work may stand"


def _flag(transaction: Transaction, key: CallKey, refusal: Refusal, *, can_roll_back: bool = False) -> None:
    """Flag the transaction for an operator, with the refusal and recovery instructions."""
    if not transaction.status.is_final:
        stop, rollback = (tx_command(verb, "ID", options="--reason TEXT") for verb in ("stop", "rollback"))
        transaction.last_error = (
            f"{key}: {_describe_reuse(refusal)}. Check what each participant has done, and run `{stop}`"
            + f", or `{rollback}` to compensate the other steps" * can_roll_back
        )
        add_reuse_warning(transaction)


def _flag_look_up(transaction: Transaction, key: CallKey, refusal: Refusal) -> None:
    """Flag a transaction because a look-up shows that the earlier attempt did not execute this step. A `then`
    call with a fallback is exempt, since the earlier attempt may have run the fallback instead."""
    branch = transaction.branch(key.branch_id)
    if transaction.status.is_final or (key.op == "then" and branch and "instead" in branch.urls):
        return
    done = tx_command("done", "ID", str(key), options="--reason TEXT")
    if refusal.work_stands:
        advice = "A retry has done it with its own payload. Correct that by hand to the first values"
    else:
        advice = "Check the participant, do the step by hand with that attempt's values"
    transaction.last_error = (
        f"{key}: its {ID_REUSED} by an attempt with other payloads, whose work stands, but which has not done"
        f" this step. {advice}, and run `{done}`"
    )


def _describe_reuse(refusal: Refusal) -> str:
    if refusal.is_before_restore:
        return BEFORE_RESTORE
    fallback = NO_WORK_STANDS if refusal.no_work_stands else "earlier work stands, unless it was undone"
    return f"its {ID_REUSED} with another payload; {WORK_STANDS if refusal.work_stands else fallback}"


def _has_operator_decided(saga: Transaction, key: CallKey) -> bool:
    """Return whether the saga is rolling back after being flagged for this step, which takes an operator."""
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
