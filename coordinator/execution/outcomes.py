"""Records in a transaction how calls to participants begin and end, and when a failed call is repeated.

The intent is stored before the call, and the outcome after it. Only in between does the attempt count as
running.

A write takes longer than a quick call. So each write also notes, ahead of time, the calls that follow if
the current ones succeed. The executor then makes them at once, and stores all outcomes together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from random import Random
from typing import Final

from coordinator.models import Model
from coordinator.transaction import Call, CallKey, CallStatus, Options, Result, Transaction

BACKOFF_MS_MAX: Final = 300_000
"""A longer `retry_interval` than this is respected, but does not grow."""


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
    """Record ahead of time the calls that `executor` will make if the calls `keys`, which are about to
    begin, succeed. Return them. There are none if they might need an answer, or if something has failed
    already. `turn`: all calls whose turn has come."""
    if transaction.options.passes_results or any(map(_has_failed, transaction.calls.values())):
        return []
    earlier = {*transaction.calls, *runnable}
    ahead = [key for key in _next_if_done(transaction, model, keys, now) if key not in earlier]
    for key in ahead:
        if key.op == "then" or not transaction.url(key):  # a decision must be stored first
            return []
    begin_calls(transaction, ahead, now, executor)
    for key in ahead:
        transaction.calls[key].is_write_ahead = True
    return ahead


def _has_failed(call: Call) -> bool:
    return call.last_result not in (None, Result.DONE)


def _next_if_done(
    transaction: Transaction, model: Model, keys: Collection[CallKey], now: int
) -> Sequence[CallKey]:
    """Return the calls whose turn has come once `keys` have succeeded."""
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
) -> None:
    """Record the end of the running attempt of `key`. If none is running, its outcome is known already: do
    nothing.

    `detail` is the answer of the participant in words.
    """
    call = transaction.calls.get(key)
    if call is None or call.running_since is None:
        return
    call.running_since = None
    call.is_write_ahead = False
    call.last_result = result
    if result is Result.DONE:
        call.status = CallStatus.SUCCEED
        call.failures = 0
        call.ended_unix_ms = now_unix_ms
    elif result is Result.REFUSED and key.op in model.REFUSABLE_OPS:
        if key in model.next_calls(transaction, now):  # else something else has decided the transaction
            transaction.rollback_reason = transaction.rollback_reason or detail
        call.status = CallStatus.FAILED
        call.ended_unix_ms = now_unix_ms
    else:
        if result not in (Result.ONGOING, Result.LOST):  # neither says that the participant fails
            call.failures += 1
        call.retry_at = retry_at(call, transaction.options, now, random)


def retry_at(call: Call, options: Options, now: int, random: Random) -> int:
    """Return the earliest time at which to repeat `call`, whose attempt has just ended.

    The pause doubles with each failure in a row. From the second one on it is up to 10 % longer, so that
    calls that failed together do not return together.
    """
    if call.last_result is Result.LOST:
        return now  # whoever found it lost has waited for it
    interval_ms = options.initial_backoff_s * 1000
    if call.last_result is Result.ONGOING or call.failures <= 1:
        return now + interval_ms
    max_ms = max(interval_ms, BACKOFF_MS_MAX)
    backoff_ms = min(interval_ms << (call.failures - 1), max_ms)
    return now + min(backoff_ms + random.randint(0, backoff_ms // 10), max_ms)
