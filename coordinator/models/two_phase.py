"""TCC and XA. In phase one every branch prepares; in phase two all are told to commit, or all to roll back.

    prepared  -> submitted  the initiator submits: every branch has prepared
    prepared  -> aborting   the initiator aborts, or has not decided in time
    submitted -> succeed    every branch has committed: `confirm` (TCC), `commit` (XA)
    aborting  -> failed     every branch has rolled back: `cancel` (TCC), `rollback` (XA)

In TCC (try, confirm, cancel), a branch makes a reservation in an ordinary database transaction. In XA, the
database itself prepares the transaction, and holds its locks until phase two.

Each branch is registered before it prepares. Phase two calls all branches concurrently, beginning with the
last one, so that none waits for a participant that is down. A nested branch, which another branch registered,
differs only in its longer id.
"""

from collections.abc import Sequence
from typing import Final

from coordinator.models.plan import Plan, complete, concurrent_plan, ready
from coordinator.transaction import TWO_PHASE, CallKey, Effects, Status, Transaction

REFUSABLE_OPS: Final[frozenset[str]] = frozenset()
DEFAULT_TIMEOUT_S: Final = 35


def advance(transaction: Transaction, now: int) -> None:
    timeout = deadline(transaction, now)
    if timeout is not None and now >= timeout:
        transaction.status = Status.ABORTING
        transaction.rollback_reason = f"Timeout after {_timeout_s(transaction)} seconds"
    if transaction.status is Status.SUBMITTED and complete(transaction, _commits):
        transaction.status = Status.SUCCEED
    if transaction.status is Status.ABORTING and complete(transaction, _rollbacks):
        transaction.status = Status.FAILED


def next_calls(transaction: Transaction, now: int) -> Sequence[CallKey]:
    if transaction.status is Status.SUBMITTED:
        return ready(transaction, _commits)
    if transaction.status is Status.ABORTING:
        return ready(transaction, _rollbacks)
    return ()


def deadline(transaction: Transaction, now: int) -> int | None:
    if transaction.status is Status.PREPARED:
        return transaction.began + _timeout_s(transaction) * 1000
    return None


def effects(transaction: Transaction) -> Effects:
    rollbacks = _rollbacks(transaction).calls.values()
    if transaction.restored_unix_s and not rollbacks:  # an attempt lost in the restore may have had branches
        return Effects.UNEXPECTED
    not_run = [key for key in rollbacks if not transaction.call(key).has_run]
    if any(map(transaction.url, not_run)):  # an operator skipped a rollback call
        return Effects.UNEXPECTED
    return Effects.POSSIBLE if not_run else Effects.NONE


def _timeout_s(transaction: Transaction) -> int:
    return transaction.options.timeout_to_fail_s or DEFAULT_TIMEOUT_S


def _commits(transaction: Transaction) -> Plan:
    return _phase_two_plan(transaction, TWO_PHASE[transaction.model][0])


def _rollbacks(transaction: Transaction) -> Plan:
    return _phase_two_plan(transaction, TWO_PHASE[transaction.model][1])


def _phase_two_plan(transaction: Transaction, op: str) -> Plan:
    """Return the plan that calls `op` on all branches, beginning with the last one."""
    return Plan(dict(reversed(concurrent_plan(transaction, op).calls.items())), {})
