"""The transactional message model: a message is sent if and only if its initiator's transaction commits.

    prepared  -> submitted  the initiator submits it, or reports a commit when asked
    prepared  -> failed     the initiator aborts it, or reports no commit when asked
    submitted -> succeed    every action is done

If the initiator has not decided in time, the coordinator asks it (the check-back), and retries until the
answer is clear. Steps run sequentially, or in parallel if the message is concurrent. A step that targets a
topic calls all subscribers in parallel. Actions are retried until they succeed: a message is never rolled
back.
"""

from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import Final

from coordinator.models.plan import Plan, complete, concurrent_plan, ready
from coordinator.transaction import CallKey, CallStatus, Effects, Status, Transaction

CHECK_BACK: Final = CallKey("00", "msg")
"""Asks the initiator at `query_prepared` whether it has committed. It belongs to no branch."""
CONTROL_CHECK_BACK: Final = CallKey("00-02", "msg")
ATTEMPT_CHECK_BACK: Final = CallKey("00-03", "msg")
CHECK_BACKS: Final = (CHECK_BACK, CONTROL_CHECK_BACK, ATTEMPT_CHECK_BACK)
"""The check-backs of a message that was prepared with different payloads
(`coordinator.execution.message_attempts`)."""
REFUSABLE_OPS: Final = frozenset({CHECK_BACK.op})
DEFAULT_TIMEOUT_S: Final = 35
"""How long the initiator has to decide before the check-back."""


def advance(transaction: Transaction, now: int) -> None:
    if transaction.status is Status.PREPARED:
        if not _pending_check_backs(transaction):
            transaction.status, transaction.attempt_digests = Status.SUBMITTED, {}
        elif transaction.call(CHECK_BACK).status is CallStatus.FAILED:
            transaction.status = Status.FAILED
    if transaction.status is Status.SUBMITTED and complete(transaction, _actions):
        transaction.status = Status.SUCCEED


def next_calls(transaction: Transaction, now: int) -> Sequence[CallKey]:
    if now < _earliest_call_time(transaction):
        return ()
    if transaction.status is Status.PREPARED:
        return _pending_check_backs(transaction)[:1]
    if transaction.status is Status.SUBMITTED:
        return ready(transaction, _actions)
    return ()


def deadline(transaction: Transaction, now: int) -> int | None:
    until = _earliest_call_time(transaction)
    return until if until > now else None


def effects(transaction: Transaction) -> Effects:
    """Return NONE: a message can fail only before its first action, when its sender reports no commit."""
    return Effects.NONE


def _pending_check_backs(transaction: Transaction) -> Sequence[CallKey]:
    needed = CHECK_BACKS if transaction.attempt_digests else (CHECK_BACK,)
    return [key for key in needed if not transaction.is_done(key)]


def _earliest_call_time(transaction: Transaction) -> int:
    """Return the time before which no call is made in the current status."""
    options = transaction.options
    if transaction.status is Status.PREPARED and not transaction.is_done(CHECK_BACK):
        return transaction.began + (options.timeout_to_fail_s or DEFAULT_TIMEOUT_S) * 1000
    if transaction.status is Status.SUBMITTED and options.delay_s:
        # The coordinator's clock stops during an outage, which must not prolong the delay.
        return transaction.began + options.delay_s * 1000 - transaction.clock_stopped_ms
    # Return 0 rather than `began`, which is in the future if the accepting node's clock is ahead of ours.
    return 0


def _actions(transaction: Transaction) -> Plan:
    plan = concurrent_plan(transaction, "action")
    if transaction.options.concurrent:
        return plan
    steps = [[*indexes] for _, indexes in groupby(plan.calls, lambda index: _step(plan.calls[index]))]
    return Plan(plan.calls, {index: earlier for earlier, step in pairwise(steps) for index in step})


def _step(action: CallKey) -> str:
    """Return the step of an action. If step 01 goes to a topic, the branches are 01-01, 01-02 and so on."""
    return action.branch_id.partition("-")[0]
