"""Plans: a set of calls with the dependencies between them. Every model builds one for the direction, forward
or back, that a transaction is going in.

An operation with an empty URL is done without a call, but only after its dependencies. The compensation of a
skipped action is done ahead of its turn, so those that wait for it also wait for its dependencies.

A transaction may have a thousand steps, and every change of its state builds several plans. So all functions
here are linear in the number of steps and dependencies.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from coordinator.models.orders import Orders, sequential
from coordinator.transaction import Call, CallKey, CallStatus, Transaction

PLANS_KEPT: Final = 64
"""Most transactions have a few steps with the same ids, so they share their plans."""


class Plan(NamedTuple):
    """Treat it as immutable: plans are cached, and shared between transactions."""

    calls: dict[int, CallKey]
    """The calls by step. Each comes after those that it waits for."""
    before: Orders
    """The steps that must be done before a step, if there are any."""


def at_once(transaction: Transaction, op: str) -> Plan:
    """Return the plan that calls `op` concurrently on all branches that have it."""
    return _at_once(_branches_with(transaction, op), op)


def one_by_one(transaction: Transaction, op: str) -> Plan:
    """Return the plan that calls `op` sequentially, in the order of the branches."""
    return _one_by_one(_branches_with(transaction, op), op)


def _branches_with(transaction: Transaction, op: str) -> tuple[str, ...]:
    return tuple([branch.branch_id for branch in transaction.branches if op in branch.urls])


@lru_cache(PLANS_KEPT)
def _at_once(branch_ids: tuple[str, ...], op: str) -> Plan:
    return Plan({step: CallKey(branch_id, op) for step, branch_id in enumerate(branch_ids)}, {})


@lru_cache(PLANS_KEPT)
def _one_by_one(branch_ids: tuple[str, ...], op: str) -> Plan:
    return Plan(_at_once(branch_ids, op).calls, sequential(len(branch_ids)))


def ready(transaction: Transaction, plan: Plan) -> Sequence[CallKey]:
    """Return the unfinished calls that wait for no other call."""
    calls, before = transaction.calls, plan.before
    done: set[int] = set()
    found = []
    for step, key in plan.calls.items():
        if step in before and not done.issuperset(before[step]):
            continue
        if key in calls and calls[key].status is CallStatus.SUCCEED:
            done.add(step)
        else:
            found.append(key)
    return found


def complete(transaction: Transaction, plan: Plan) -> bool:
    """Mark the operations that are done without a call. Return whether the whole plan is done."""
    calls, before = transaction.calls, plan.before
    done: set[int] = set()
    for step, key in plan.calls.items():
        if step in before and not done.issuperset(before[step]):
            continue
        if key in calls and calls[key].status is CallStatus.SUCCEED:
            done.add(step)
        elif not transaction.url(key):
            calls[key] = Call(status=CallStatus.SUCCEED)
            done.add(step)
    return len(done) == len(plan.calls)
