"""A saga: steps that each have an action and a compensation, and optionally follow-up calls.

    submitted -> succeed    every action and every follow-up call is done
    submitted -> aborting   a participant refuses, the saga times out, or an action exceeds its retry limit
    aborting  -> failed     every action that was ever called is compensated, also the one that refused

A saga that has met the work of an earlier one does not fail by itself (`coordinator.execution.reused_ids`).

Steps run one after the other. Those of a concurrent saga run at once, except that a step waits for the steps
that `orders` names. Compensations run in reverse order.

When all actions are done, the saga is decided (`Transaction.is_decided`), and can no longer be rolled back.
All follow-up calls (`then`) are then made concurrently, and each is retried until it succeeds. If one has a
fallback (`instead`), and refuses or fails a few times, the fallback is called in its place.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordinator.models.orders import in_order
from coordinator.models.plan import Plan, at_once, complete, one_by_one, ready
from coordinator.transaction import Call, CallKey, CallStatus, Effects, Result, Status, Transaction

REFUSABLE_OPS: Final = frozenset({"action"})
FAILURES_BEFORE_FALLBACK: Final = 3
HELD_MS: Final = 24 * 3600 * 1000
"""How long a saga sleeps while it waits for an operator. Every unfinished transaction needs a due time."""
IN_FLIGHT: Final = -1
"""A dependency that never completes. It blocks a compensation while its action is in flight."""


def advance(transaction: Transaction, now: int) -> None:
    if transaction.status is Status.SUBMITTED:
        if complete(transaction, _actions):
            is_followed = transaction.is_decided  # false if there are no follow-up calls
            if not is_followed or _complete_follow_ups(transaction):
                transaction.status = Status.SUCCEED
        elif reason := _reason_to_abort(transaction, now):
            transaction.status = Status.ABORTING
            transaction.rollback_reason = transaction.rollback_reason or reason
    if transaction.status is Status.ABORTING and complete(transaction, _compensations):
        transaction.status = Status.ABORTING if transaction.last_error else Status.FAILED


def next_calls(transaction: Transaction, now: int) -> Sequence[CallKey]:
    if transaction.status is Status.SUBMITTED:
        return ready(transaction, _actions) or ready(transaction, _follow_ups)
    if transaction.status is Status.ABORTING:
        return ready(transaction, _compensations)
    return ()


def opening(transaction: Transaction) -> Sequence[CallKey]:
    """Return the first two calls of a new saga if it is plainly sequential; otherwise none. This is a fast
    path: the other functions reach the same result, but take longer."""
    options, calls = transaction.options, []
    if options.concurrent or options.passes_results:
        return ()
    for branch in transaction.branches[:2]:
        if not branch.urls.get("action"):
            return ()
        calls.append(CallKey(branch.branch_id, "action"))
    return calls


def deadline(transaction: Transaction, now: int) -> int | None:
    timeout_s = transaction.options.timeout_to_fail_s
    if transaction.status is Status.SUBMITTED and timeout_s and not transaction.is_decided:
        return transaction.began + timeout_s * 1000
    if transaction.last_error and transaction.status is Status.ABORTING:
        return now + HELD_MS
    return None


def effects(transaction: Transaction) -> Effects:
    steps = [
        branch.branch_id
        for branch in transaction.branches
        if (branch.urls.get("action") or branch.urls.get("compensate")) and not branch.is_check
    ]
    begun = {step for step in steps if _may_have_had_effect(transaction.call(CallKey(step, "action")))}
    if transaction.restored_unix_s:  # a lost attempt may have started steps; only barriers know
        if not steps:
            return Effects.UNEXPECTED
        begun.update(steps if transaction.options.concurrent else steps[:1])
    standing = [step for step in begun if not _is_undone(transaction, step)]
    if all(_is_final(transaction, step) for step in standing):
        return Effects.POSSIBLE if standing else Effects.NONE
    return Effects.UNEXPECTED


def _is_final(transaction: Transaction, step: str) -> bool:
    """Return whether a step has finished, and has no compensation."""
    return transaction.call(CallKey(step, "action")).has_run and not transaction.url(
        CallKey(step, "compensate")
    )


def _is_undone(transaction: Transaction, step: str) -> bool:
    """Return whether a step was compensated, or was refused and needs no compensation."""
    action, compensation = (transaction.call(CallKey(step, op)) for op in ("action", "compensate"))
    is_needless = action.status is CallStatus.FAILED and not compensation.ended_unix_ms
    return compensation.has_run or is_needless


def _reason_to_abort(transaction: Transaction, now: int) -> str | None:
    """Return the rollback reason, in the wording that DTM's clients expect; None if there is no reason to
    abort."""
    options = transaction.options
    if transaction.last_error:  # only an operator may roll it back (`coordinator.execution.reused_ids`)
        return None
    for key, call in transaction.unsettled_calls():
        if call.status is CallStatus.FAILED:
            return f"{key} was refused"
        if options.retry_limit and call.failures > options.retry_limit:
            return f"RetryCount is greater than RetryLimit, RetryLimit: {options.retry_limit}"
    timeout = deadline(transaction, now)
    if timeout is not None and now >= timeout:
        return f"Timeout after {options.timeout_to_fail_s} seconds"
    return None


def _actions(transaction: Transaction) -> Plan:
    if not transaction.options.concurrent:
        return one_by_one(transaction, "action")
    calls, orders = at_once(transaction, "action").calls, transaction.options.orders
    return Plan({step: calls[step] for step in in_order(orders, len(calls))}, orders)


def _follow_ups(transaction: Transaction) -> Plan:
    calls = {}
    for step, branch in enumerate(transaction.branches):
        if "then" in branch.urls:
            key = CallKey(branch.branch_id, "then")
            is_replaced = transaction.call(key).status is CallStatus.FAILED
            calls[step] = CallKey(branch.branch_id, "instead") if is_replaced else key
    return Plan(calls, {}, is_fixed=False)


def _complete_follow_ups(transaction: Transaction) -> bool:
    """Abandon follow-up calls that have a fallback and were refused or failed too often. Return whether all
    follow-up calls are done."""
    for branch in transaction.branches:
        if "instead" in branch.urls:
            call = transaction.call(CallKey(branch.branch_id, "then"))
            has_failed = call.failures >= FAILURES_BEFORE_FALLBACK and not call.is_unclear
            if call.last_result is Result.REFUSED or has_failed:
                call.status = CallStatus.FAILED
    return complete(transaction, _follow_ups)


def _compensations(transaction: Transaction) -> Plan:
    """Return the compensations of all steps that may have had an effect."""
    actions = _actions(transaction)
    calls: dict[int, CallKey] = {}
    before: dict[int, list[int]] = {}
    for step, action in reversed(actions.calls.items()):
        call = transaction.call(action)
        if _may_have_had_effect(call):
            calls[step] = CallKey(action.branch_id, "compensate")
            if call.is_running:
                before.setdefault(step, []).append(IN_FLIGHT)
            for earlier in actions.before.get(step, ()):
                before.setdefault(earlier, []).append(step)
    # An intent may still be withdrawn.
    is_fixed = not any(key.op == "action" for key in transaction.running())
    return Plan(calls, before, is_fixed)


def _may_have_had_effect(call: Call) -> bool:
    return call.was_made or call.status is CallStatus.SUCCEED  # done without a call: an empty URL
