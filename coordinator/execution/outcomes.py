"""Records the start and the outcome of each call to a participant, and computes the backoff for retries.

The *intent* to make a call is stored before the call, and the outcome after it. In between, the attempt
counts as running.

Because a write takes longer than a quick call, each write also stores *write-ahead intents* for the calls
that will follow if the current ones succeed. The executor can then make those calls without another write,
and store all the outcomes together.
"""

from collections.abc import Collection, Iterable, Sequence
from random import Random
from typing import Final

from coordinator.clashes import Clash
from coordinator.execution import message_attempts, reused_ids
from coordinator.models import Model
from coordinator.reasons import Reason
from coordinator.transaction import TWO_PHASE, Call, CallKey, CallStatus, Options, Result, Transaction
from quorumlog._protocol.answers import CONFLICT, LOST_BRANCH
from quorumlog._protocol.grpc_calls import method_of
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.missing_records import question_in
from quorumlog._protocol.refusals import Refusal

BACKOFF_MS_MAX: Final = 300_000
"""The cap on exponential backoff. A larger `retry_interval` is used unchanged, and does not grow."""


def begin(transaction: Transaction, key: CallKey, now: int) -> Call:
    """Record that an attempt of `key` is about to begin."""
    call = transaction.calls.setdefault(key, Call())
    call.attempts += 1
    call.running_since = now
    transaction.attempts += 1
    call.number = transaction.attempts
    return call


def begin_calls(
    transaction: Transaction, keys: Iterable[CallKey], now: int, executor: tuple[str, int]
) -> None:
    """Record that `executor` is about to make these calls."""
    for key in keys:
        begin(transaction, key, now).executor = executor


def write_ahead(
    transaction: Transaction,
    model: Model,
    keys: Collection[CallKey],
    runnable: Collection[CallKey],
    now: int,
    executor: tuple[str, int],
) -> list[CallKey]:
    """Record and return write-ahead intents for the calls that follow if the calls `keys` succeed.

    There are none if payloads may need earlier results, or if a call has already failed. `runnable` holds all
    calls that the model currently allows, with or without a slot.
    """
    if transaction.options.passes_results or any(
        _has_failed(call) for _, call in transaction.unsettled_calls()
    ):
        return []
    earlier, following = {*runnable}, _next_calls_on_success(transaction, model, keys, now)
    ahead = [key for key in following if key not in earlier and key not in transaction.calls]
    for key in ahead:
        if key.op == "then" or not transaction.url(key):  # the saga's decision must be stored first
            return []
    begin_calls(transaction, ahead, now, executor)
    for key in ahead:
        transaction.calls[key].is_write_ahead = True
    return ahead


def _has_failed(call: Call) -> bool:
    return call.last_result not in (None, Result.DONE)


def _next_calls_on_success(
    transaction: Transaction, model: Model, keys: Collection[CallKey], now: int
) -> Sequence[CallKey]:
    """Return the calls that become runnable once `keys` have succeeded."""
    for key in keys:
        transaction.calls[key].status = CallStatus.SUCCEED
    following = model.next_calls(transaction, now)
    for key in keys:
        transaction.calls[key].status = CallStatus.PREPARED
    return following


def record(
    transaction: Transaction,
    model: Model,
    key: CallKey,
    result: Result,
    now: int,
    now_unix_ms: int,
    random: Random,
    detail: str,
    *,
    was_sent: bool = True,
    is_unclear: bool = False,
    retry_after_s: float = 0.0,
) -> None:
    """Record the end of the running attempt of `key`. Do nothing if no attempt is running, since its outcome
    is already known. `detail` describes the participant's response, and `retry_after_s` is its `Retry-After`.
    """
    call = transaction.calls.get(key)
    if call is None or call.running_since is None:
        return
    call.running_since = None
    call.is_write_ahead = False
    call.harmless += not was_sent or result is Result.REFUSED
    if call.repair:  # done by hand during this attempt, which no outcome changes
        if result is Result.DONE:
            call.last_result, call.clash = result, Clash.DUPLICATE
        call.update_clash()
        return
    status = CallStatus.SUCCEED if result is Result.DONE else CallStatus.PREPARED
    refusal = Refusal.parse(detail) if result is Result.REFUSED else None
    is_reuse = refusal is not None and reused_ids.is_reuse(transaction, refusal)
    if key in message_attempts.EXTRA_CHECK_BACKS:
        status = message_attempts.receive(transaction, key, result)
    elif refusal and is_reuse:
        status = reused_ids.refuse(transaction, key, refusal)
    elif refusal and key.op in model.REFUSABLE_OPS:
        # If the sender reported earlier work under this id, the message stays on hold. A refused check-back
        # does not disprove that work, since the sender may not use our check-back handler.
        is_held = transaction.model == "msg" and transaction.last_error
        status = CallStatus.PREPARED if is_held else CallStatus.FAILED
    call.last_result = result
    if is_unclear or result in (Result.DONE, Result.REFUSED, Result.ONGOING):
        call.is_unclear = is_unclear
    if status is CallStatus.SUCCEED:
        call.status = CallStatus.SUCCEED
        call.failures = 0
        call.ended_unix_ms = now_unix_ms
        if transaction.last_error and not is_reuse:
            clear_conflict(transaction, key)
    elif status is CallStatus.FAILED:
        if key in model.next_calls(transaction, now):  # the saga is still waiting for this call
            transaction.rollback_reason = transaction.rollback_reason or detail
        call.status = CallStatus.FAILED
        call.ended_unix_ms = now_unix_ms
    else:
        if result not in (Result.ONGOING, Result.LOST):  # neither is a failure of the participant
            call.failures += 1
        call.retry_at = max(
            retry_at(call, transaction.options, now, random), now + round(retry_after_s * 1000)
        )
        if refusal and key.op == "compensate" and (question := question_in(detail)):
            call.question, call.answer = question, ""
        elif refusal and transaction.model in TWO_PHASE and not is_reuse:
            if refusal.is_conflict:
                transaction.last_error = _describe_conflict(transaction, key)
            elif refusal.is_lost_branch:
                transaction.last_error = _describe_loss(transaction, key)


def _describe_conflict(transaction: Transaction, key: CallKey) -> str:
    """Return the error and recovery steps for a participant that already applied the opposite decision."""
    [opposite] = {*TWO_PHASE[transaction.model]} - {key.op}
    done = tx_command("done", "ID", str(key), options="--reason TEXT")
    return (
        f"{key}: {CONFLICT}: the participant has already done the {opposite}, as can happen after a restore."
        " To keep that, check the other branches and run `quorumlog tx stop ID`. Or correct the branch by"
        f" hand and run `{done}`"
    )


def _describe_loss(transaction: Transaction, key: CallKey) -> str:
    """Return the error and recovery steps for a participant whose database lost a branch's first phase."""
    first_phase = "try" if transaction.model == "tcc" else "prepared transaction"
    done = tx_command("done", "ID", str(key), options="--reason TEXT")
    loss = (
        f"{key}: {LOST_BRANCH}: the participant's database does not have the {first_phase}, as can happen"
        f" after a failover or restore of that database. Apply the branch's work by hand and run `{done}`"
    )
    if transaction.model != "tcc":
        return loss
    is_grpc = method_of(transaction.url(key))
    remedy = (
        "give the method `require_try=False`"
        if is_grpc
        else "redirect the call to its URL with `?require_try=0`"
    )
    return f"{loss}. If the try has no barrier in that database, {remedy} instead"


def clear_conflict(transaction: Transaction, key: CallKey) -> None:
    """Clear the report of a conflict or lost branch if it concerns the completed call `key`. Other refused
    calls are retried immediately, so that they can report their own conflicts."""
    if Reason(transaction.last_error).concerns(str(key)):
        transaction.last_error = ""
        for call in transaction.calls.values():
            if call.last_result is Result.REFUSED:
                call.retry_at = 0


def retry_at(call: Call, options: Options, now: int, random: Random) -> int:
    """Return the earliest time to retry `call`, whose attempt has just ended.

    The backoff doubles with each consecutive failure. From the second failure on, up to 10 % jitter is added,
    so that calls that failed together are not retried together.
    """
    if call.last_result is Result.LOST:
        return now  # detecting the loss has already caused a delay
    interval_ms = options.initial_backoff_s * 1000
    if call.last_result is Result.ONGOING or call.failures <= 1:
        return now + interval_ms
    max_ms = max(interval_ms, BACKOFF_MS_MAX)
    backoff_ms = min(interval_ms << (call.failures - 1), max_ms)
    return now + min(backoff_ms + random.randint(0, backoff_ms // 10), max_ms)
