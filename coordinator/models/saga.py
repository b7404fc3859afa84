"""A saga: steps that each have an action and a compensation, and optionally follow-up calls.

    submitted -> succeed    every action and every follow-up call is done
    submitted -> aborting   a participant refuses, the saga times out, or an action exceeds its retry limit
    aborting  -> failed     every action that was ever called is compensated, including a refused one

A saga that reuses the id of an earlier one may wait for an operator instead of failing
(`coordinator.execution.reused_ids`).

Steps run sequentially. In a concurrent saga they run in parallel, except that each waits for its dependencies
in `orders`. Compensations run in reverse order.

When all actions are done, the saga is decided (`Transaction.is_decided`), and can no longer be rolled back.
All follow-up calls (`then`) are then made concurrently, and each is retried until it succeeds. If one has a
fallback (`instead`), and refuses or fails a few times, the fallback is called in its place.
"""

from collections.abc import Sequence
from typing import Final

from coordinator.models.orders import topological_order
from coordinator.models.plan import Plan, complete, concurrent_plan, ready, sequential_plan
from coordinator.transaction import Call, CallKey, CallStatus, Effects, Result, Status, Transaction

REFUSABLE_OPS: Final = frozenset({"action"})
FAILURES_BEFORE_FALLBACK: Final = 3
OPERATOR_WAIT_MS: Final = 24 * 3600 * 1000
"""How long a saga sleeps while it waits for an operator. Every unfinished transaction needs a due time."""
IN_FLIGHT: Final = -1
"""A dependency that never completes. It blocks a compensation while its action is in flight."""


def advance(transaction: Transaction, now: int) -> None:
    if transaction.status is Status.SUBMITTED:
        if complete(transaction, _actions):
            has_follow_ups = transaction.is_decided  # true only with follow-up calls
            if not has_follow_ups or _complete_follow_ups(transaction):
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
        return now + OPERATOR_WAIT_MS
    return None


def effects(transaction: Transaction) -> Effects:
    steps = [
        branch.branch_id
        for branch in transaction.branches
        if (branch.urls.get("action") or branch.urls.get("compensate")) and not branch.is_check
    ]
    begun = {step for step in steps if _may_have_had_effect(transaction.call(CallKey(step, "action")))}
    if transaction.restored_unix_s:  # an attempt lost in the restore may have started steps
        if not steps:
            return Effects.UNEXPECTED
        begun.update(steps if transaction.options.concurrent else steps[:1])
    uncompensated = [step for step in begun if not _is_undone(transaction, step)]
    if all(_is_irreversible(transaction, step) for step in uncompensated):
        return Effects.POSSIBLE if uncompensated else Effects.NONE
    return Effects.UNEXPECTED


def _is_irreversible(transaction: Transaction, step: str) -> bool:
    """Return whether a step has finished, and has no compensation."""
    return transaction.call(CallKey(step, "action")).has_run and not transaction.url(
        CallKey(step, "compensate")
    )


def _is_undone(transaction: Transaction, step: str) -> bool:
    """Return whether a step was compensated, or was refused and needs no compensation."""
    action, compensation = (transaction.call(CallKey(step, op)) for op in ("action", "compensate"))
    needs_no_compensation = action.status is CallStatus.FAILED and not compensation.ended_unix_ms
    return compensation.has_run or needs_no_compensation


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
        return sequential_plan(transaction, "action")
    calls, orders = concurrent_plan(transaction, "action").calls, transaction.options.orders
    return Plan({step: calls[step] for step in topological_order(orders, len(calls))}, orders)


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
    dependencies: dict[int, list[int]] = {}
    for step, action in reversed(actions.calls.items()):
        call = transaction.call(action)
        if _may_have_had_effect(call):
            calls[step] = CallKey(action.branch_id, "compensate")
            if call.is_running:
                dependencies.setdefault(step, []).append(IN_FLIGHT)
            for earlier in actions.dependencies.get(step, ()):
                dependencies.setdefault(earlier, []).append(step)
    # While an action is recorded as running, its intent may still be withdrawn, which changes the plan.
    is_fixed = not any(key.op == "action" for key in transaction.running())
    return Plan(calls, dependencies, is_fixed)


def _may_have_had_effect(call: Call) -> bool:
    return call.was_made or call.status is CallStatus.SUCCEED  # done without a call: an empty URL
