"""A workflow: a function in a service decides what comes next, and the service makes all calls.

The coordinator stores the results (`coordinator.workflows`). Workers that use our library resume interrupted
workflows themselves. Services that use a DTM client rely on the coordinator for that:

    prepared  -> succeed, failed   the service reports the outcome at the end of its function
    prepared                       if it does not in time, the coordinator calls it back until it does

The callback replays the function, which then reports its own outcome. The response to the callback therefore
does not decide the workflow.
"""

from collections.abc import Sequence
from typing import Final

from coordinator.transaction import Call, CallKey, CallStatus, Effects, Status, Transaction

REFUSABLE_OPS: Final[frozenset[str]] = frozenset()
NEVER: Final = 10**13
"""The due time of a workflow that needs nothing from the executor: about 300 years on the clock."""
DEFAULT_TIMEOUT_S: Final = 35
"""How long the service has before it is called back. The same timeout precedes a message's check-back."""
CALLBACK_BRANCH_ID: Final = "00"
"""The branch id of the callback that resumes the function. Its operation is the name of the workflow."""


def advance(transaction: Transaction, now: int) -> None:
    """Schedule another callback if the last one succeeded, but the workflow has not finished."""
    for key in _callbacks(transaction):
        call = transaction.call(key)
        if call.status is CallStatus.SUCCEED:
            transaction.calls[key] = Call(
                attempts=call.attempts,
                number=call.number,
                retry_at=now + transaction.options.initial_backoff_s * 1000,
                last_result=call.last_result,
            )


def next_calls(transaction: Transaction, now: int) -> Sequence[CallKey]:
    return _callbacks(transaction) if now >= _first_callback_time(transaction) else ()


def deadline(transaction: Transaction, now: int) -> int | None:
    if not _callbacks(transaction):
        return NEVER
    until = _first_callback_time(transaction)
    return until if until > now else None


def effects(transaction: Transaction) -> Effects:
    """Assume that effects may remain. Only a journal can show a workflow's effects
    (`quorumlog._protocol.effects`)."""
    return Effects.POSSIBLE


def _callbacks(transaction: Transaction) -> Sequence[CallKey]:
    """Return the callback that resumes the workflow, if it has one."""
    if transaction.status is not Status.PREPARED:
        return ()
    return [CallKey(CALLBACK_BRANCH_ID, op) for branch in transaction.branches[:1] for op in branch.urls]


def _first_callback_time(transaction: Transaction) -> int:
    options = transaction.options
    # Services that use a DTM client set `retry_interval` for this.
    until_s = options.retry_interval_s or options.timeout_to_fail_s or DEFAULT_TIMEOUT_S
    return transaction.began + until_s * 1000
