"""Operator repairs for a single call that blocks a transaction.

skip        treat the call as not needed. A skipped action is not compensated in a rollback
done        treat the call as done, because its work was done by hand. A rollback compensates it as usual
redirect    send the call to another URL from now on
answer      tell a compensation's barrier, which has no record of the action, to run or skip its work

Unlike the others, `done` states a fact. It is accepted during an attempt too (`coordinator.clashes`).
"""

from collections.abc import Callable, Mapping
from typing import Final

from coordinator.clashes import Clash
from coordinator.errors import BadRequest, Clashed, Conflict, NotFound, check_question, finished
from coordinator.execution.outcomes import clear_conflict
from coordinator.models import MODELS
from coordinator.models.message import CHECK_BACK
from coordinator.transaction import (
    ROLLBACK_OPS,
    Call,
    CallKey,
    CallStatus,
    Effects,
    Operator,
    Result,
    Status,
    Transaction,
)
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.missing_records import Question


def skip(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    if key.op == CHECK_BACK.op:
        raise Conflict(
            f"skipping would deliver message {transaction.gid}, but its sender may not have committed."
            f" If the sender committed, mark {key} as done. Otherwise, stop the transaction"
        )
    _finish(transaction, key, unix_ms).repair = "skip"
    if key.op == "action":
        _finish(transaction, CallKey(key.branch_id, "compensate"), unix_ms)


def done(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    call = _finish(transaction, key, unix_ms)
    call.repair = "done"
    if _is_work(transaction, key):
        call.update_clash()
    if key.op in ROLLBACK_OPS:
        call.last_result = Result.DONE  # unlike a skipped call, it has run


def redirect(transaction: Transaction, key: CallKey, unix_ms: int, url: str) -> None:
    if bool(method_of(url)) != bool(method_of(transaction.url(key))):
        raise BadRequest(f"url: {key} cannot switch between HTTP and gRPC, as its payload is not converted")
    transaction.redirects[key] = url
    call = transaction.calls.setdefault(key, Call())
    call.retry_at = call.failures = 0


REPAIRS: Final[Mapping[str, Callable[[Transaction, CallKey, int, str], None]]] = {
    "skip": skip,
    "done": done,
    "redirect": redirect,
}


def answer(transaction: Transaction, question: Question, choice: str, now: int) -> bool:
    """Store the answer to a barrier's question, and retry its call. Return False if that answer is stored
    already. Raises Conflict or NotFound."""
    key = CallKey(question.step, "compensate")
    call = transaction.call(key)
    if call.question == question.id and call.answer:
        if call.answer != choice:
            raise Conflict(f"question {question.id} has already been answered with {call.answer}")
        return False
    check_question(transaction, question)
    check(transaction, key, "answer", now)
    call.answer, call.retry_at, call.failures = choice, 0, 0
    return True


def is_applied(transaction: Transaction, key: CallKey, how: str, url: str, operator: Operator) -> bool:
    """Return whether this repair has been applied already, so that retrying the request is idempotent."""
    if how == "redirect":
        return transaction.redirects.get(key) == url
    call = transaction.call(key)
    return call.repair == how and (how == "skip" or call.repaired_by == operator.digest)


def repairable(transaction: Transaction, now: int) -> list[CallKey]:
    """Return the awaited calls that accept a repair. One that is in flight accepts only `done`."""
    waiting = () if transaction.status.is_final else MODELS[transaction.model].next_calls(transaction, now)
    return [key for key in waiting if key.op != CHECK_BACK.op or not transaction.call(key).is_running]


def check(transaction: Transaction, key: CallKey, how: str, now: int) -> None:
    """Raise NotFound or Conflict unless a call accepts this repair."""
    call = transaction.call(key)
    if how == "done" and key.op != CHECK_BACK.op:
        if key in repairable(transaction, now) or _may_mark_unawaited(transaction, key):
            return
        if clash := _clash(transaction, key):
            raise Clashed(key, clash)
    if how == "skip" and transaction.is_done(key) and call.has_run and not call.repair:
        raise Conflict(f"{key} has meanwhile succeeded by itself, so it is not skipped: its work is done")
    if transaction.status.is_final:
        raise finished(transaction)
    waiting = MODELS[transaction.model].next_calls(transaction, now)
    if key not in waiting:
        detail = f"it is waiting for {', '.join(map(str, waiting))}" if waiting else "no call is due now"
        raise NotFound(f"transaction {transaction.gid} is not waiting for {key}: {detail}")
    if call.is_running:
        raise Conflict(f"{key} is in flight. Try again after the current attempt fails")


def note(transaction: Transaction, key: CallKey, clash: Clash) -> None:
    """Record that a call was done by hand, although it cannot be marked as done any more."""
    if (call := transaction.calls.get(key)) and not call.clash and clash is not Clash.TOO_EARLY:
        call.clash = clash  # a long timeline loses entries
    if transaction.status is not Status.SUCCEED and key.op not in ROLLBACK_OPS:
        transaction.effects = Effects.UNEXPECTED  # so that nobody repeats it under a new id after a rollback


def _is_work(transaction: Transaction, key: CallKey) -> bool:
    branch = transaction.branch(key.branch_id)
    return branch is not None and key.op in branch.urls and not branch.is_check


def _may_mark_unawaited(transaction: Transaction, key: CallKey) -> bool:
    """Return whether a step of a saga or message can be marked as done, although it is not awaited now."""
    branch = transaction.branch(key.branch_id)
    if (
        branch is None
        or not branch.urls.get(key.op)
        or transaction.status.is_final
        or transaction.is_done(key)
    ):
        return False
    action, undo = (transaction.call(CallKey(key.branch_id, op)) for op in ("action", "compensate"))
    is_aborting = transaction.status is Status.ABORTING
    if key.op == "compensate":  # its action must not take effect afterwards
        return action.status is CallStatus.SUCCEED or (
            is_aborting and action.was_made and not action.is_running
        )
    if is_aborting:  # its compensation must learn that the action is done
        is_undone = undo.status is CallStatus.SUCCEED or undo.may_have_run
        return key.op == "action" and action.was_made and not is_undone
    return key.op == "action" and transaction.status is Status.SUBMITTED


def _clash(transaction: Transaction, key: CallKey) -> Clash | None:
    """Return the clash of work by hand with a call that is not awaited; None if that call is never due."""
    call, branch = transaction.call(key), transaction.branch(key.branch_id)
    if transaction.status.is_final and not transaction.branches:  # its records have been removed
        return Clash.POSSIBLE
    if branch is None or key.op not in branch.urls:
        return None
    if call.repair == "done":
        return Clash.SECOND_OPERATOR
    if call.status is CallStatus.SUCCEED and call.has_run:
        return Clash.DUPLICATE
    is_given_up = transaction.status in (Status.ABORTING, Status.FAILED) and key.op not in ROLLBACK_OPS
    has_ended = call.ended_unix_ms or call.status is CallStatus.FAILED
    if is_given_up or has_ended or transaction.is_stopped:
        return Clash.TOO_LATE
    is_open = transaction.status is Status.PREPARED or (
        transaction.model == "saga" and not transaction.status.is_final
    )
    return Clash.TOO_EARLY if is_open else None


def _finish(transaction: Transaction, key: CallKey, unix_ms: int) -> Call:
    call = transaction.calls.setdefault(key, Call())
    call.status = CallStatus.SUCCEED
    call.retry_at = call.failures = 0
    call.ended_unix_ms = unix_ms
    clear_conflict(transaction, key)
    return call
