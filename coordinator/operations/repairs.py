"""Operator repairs for a single call that blocks a transaction.

skip        treat the call as not needed. A skipped action is not compensated in a rollback
done        treat the call as done, because its work was done by hand. A rollback compensates it as usual
redirect    send the call to another URL from now on
answer      tell a compensation's barrier, which has no record of the action, to run or skip its work
"""

from collections.abc import Callable, Mapping
from typing import Final

from coordinator.errors import BadRequest, Conflict, NotFound, check_question, duplicate_work
from coordinator.execution.outcomes import clear_conflict
from coordinator.models import MODELS
from coordinator.models.message import CHECK_BACK
from coordinator.transaction import Call, CallKey, CallStatus, Result, Transaction
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.missing_records import Question

_ROLLBACK_OPS: Final = ("compensate", "cancel", "rollback")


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
    _finish(transaction, key, unix_ms).repair = "done"
    if key.op in _ROLLBACK_OPS:
        transaction.calls[key].last_result = Result.DONE  # unlike a skipped call, it has run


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


def is_applied(transaction: Transaction, key: CallKey, how: str, url: str) -> bool:
    """Return whether this repair has been applied already, so that retrying the request is idempotent."""
    return transaction.redirects.get(key) == url if how == "redirect" else transaction.call(key).repair == how


def repairable(transaction: Transaction, now: int) -> list[CallKey]:
    """Return the calls for which `check` passes."""
    waiting = () if transaction.status.is_final else MODELS[transaction.model].next_calls(transaction, now)
    return [key for key in waiting if not transaction.call(key).is_running]


def check(transaction: Transaction, key: CallKey, how: str, now: int) -> None:
    """Raise NotFound or Conflict unless the transaction waits for this call."""
    call = transaction.call(key)
    if transaction.is_done(key) and call.has_run and not call.repair:
        if how == "done":
            raise duplicate_work(str(key))
        if how == "skip":
            raise Conflict(f"{key} has meanwhile succeeded by itself, so it is not skipped: its work is done")
    if transaction.status.is_final:
        raise Conflict(f"transaction {transaction.gid} is finished: {transaction.status}")
    waiting = MODELS[transaction.model].next_calls(transaction, now)
    if key not in waiting:
        detail = f"it is waiting for {', '.join(map(str, waiting))}" if waiting else "no call is due now"
        raise NotFound(f"transaction {transaction.gid} is not waiting for {key}: {detail}")
    if call.is_running:
        raise Conflict(f"{key} is in flight. Try again after the current attempt fails")


def _finish(transaction: Transaction, key: CallKey, unix_ms: int) -> Call:
    call = transaction.calls.setdefault(key, Call())
    call.status = CallStatus.SUCCEED
    call.retry_at = call.failures = 0
    call.ended_unix_ms = unix_ms
    clear_conflict(transaction, key)
    return call
