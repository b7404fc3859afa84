"""A workflow: a function of a service decides what is next, and the service makes all calls.

The coordinator keeps the results (`coordinator.workflows`). Our own services also see to it that each
workflow goes on. Those with a client of DTM leave that to the coordinator:

    prepared  -> succeed, failed   the service says so, at the end of its function
    prepared                       if it does not in time, the coordinator calls it, until it has

A call runs the function again, and that ends the workflow. So the answer says nothing new.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordinator.transaction import Call, CallKey, CallStatus, Status, Transaction

REFUSABLE_OPS: Final[frozenset[str]] = frozenset()
NEVER: Final = 10**13
"""When the executor looks at a workflow for which it need not do anything: after 300 years of work."""
DEFAULT_TIMEOUT_S: Final = 35
"""How long the service has until it is called, as the sender of a message."""
CALLED: Final = "00"
"""The branch of the call that runs the function again. Its operation is the name of the workflow."""


def advance(transaction: Transaction, now: int) -> None:
    """Call the service again later, if its workflow has not ended with the last call."""
    for key in _calls(transaction):
        call = transaction.call(key)
        if call.status is CallStatus.SUCCEED:
            transaction.calls[key] = Call(
                attempts=call.attempts,
                number=call.number,
                retry_at=now + transaction.options.initial_backoff_s * 1000,
                last_result=call.last_result,
            )


def next_calls(transaction: Transaction, now: int) -> Sequence[CallKey]:
    return _calls(transaction) if now >= _waits_until(transaction) else ()


def deadline(transaction: Transaction, now: int) -> int | None:
    if not _calls(transaction):
        return NEVER
    until = _waits_until(transaction)
    return until if until > now else None


def _calls(transaction: Transaction) -> Sequence[CallKey]:
    """Return the call that makes the service go on, if there is one."""
    if transaction.status is not Status.PREPARED:
        return ()
    return [CallKey(CALLED, op) for branch in transaction.branches[:1] for op in branch.urls]


def _waits_until(transaction: Transaction) -> int:
    options = transaction.options
    # Services with a client of DTM set `retry_interval` for this.
    until_s = options.retry_interval_s or options.timeout_to_fail_s or DEFAULT_TIMEOUT_S
    return transaction.began + until_s * 1000
