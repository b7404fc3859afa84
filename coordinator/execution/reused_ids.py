"""What follows when a barrier refuses a call because another transaction has had its id (ADR 0048).

The refused step has done nothing. Other steps may only seem to be done: a participant that compares no
digests takes them for duplicates. Their compensations would then undo the work of the earlier transaction.
"""

from __future__ import annotations

from coordinator.transaction import Call, CallKey, CallStatus, Status, Transaction
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.payload_digests import ID_REUSED


def refuse(transaction: Transaction, key: CallKey) -> bool:
    """Record such a refusal. Return whether it is final, or else flag the transaction for an operator."""
    can_roll_back = transaction.model == "saga" and key.op == "action"
    if can_roll_back and (
        transaction.status is not Status.SUBMITTED or not _may_compensate(transaction, key)
    ):
        transaction.calls[CallKey(key.branch_id, "compensate")] = Call(CallStatus.SUCCEED)
        return True
    if transaction.status is Status.SUBMITTED:
        stop = tx_command("stop", "ID", options="--reason TEXT")
        rollback = tx_command("rollback", "ID", options="--reason TEXT")
        transaction.last_error = (
            f"{key}: its {ID_REUSED} with another payload, so the participant does not do this work."
            f" Other steps may have been skipped as duplicates. Check them, and run `{stop}`"
        ) + f", or `{rollback}` to compensate them" * can_roll_back
    return False


def _may_compensate(saga: Transaction, refused: CallKey) -> bool:
    """Return whether a rollback could call the compensation of another step."""
    return any(
        key.op == "action"
        and key != refused
        and (call.status is CallStatus.SUCCEED or (call.was_made and not call.is_write_ahead))
        and saga.url(CallKey(key.branch_id, "compensate"))
        for key, call in saga.calls.items()
    )
