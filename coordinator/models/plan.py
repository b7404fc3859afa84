"""Plans: sets of calls with dependencies. Each model builds a plan for a transaction's current direction,
forward or rollback.

An operation with an empty URL completes without a call, but only after its dependencies. The compensation of
a skipped action completes early, so its dependents also wait for its dependencies.

A transaction may have a thousand steps, and its model is queried several times per step. The transaction
therefore caches its plans and their progress, which keeps the cost per step constant.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from heapq import heappop, heappush
from typing import Final, NamedTuple

from coordinator.models.orders import Orders, sequential
from coordinator.transaction import Call, CallKey, CallStatus, Transaction

PLANS_KEPT: Final = 64
"""Most transactions have a few steps with the same ids, so they share their plans."""
UNTRIED_MAX: Final = 40
"""The limit on untried calls per URL that `complete` exposes at a time, so that no step scans a thousand. It
exceeds a route's slots (`coordinator.participants.admission`), so it delays no call."""


class Plan(NamedTuple):
    """A set of calls and their dependencies. Treat it as immutable: plans are cached, and shared between
    transactions."""

    calls: dict[int, CallKey]
    """The calls by step. Each comes after those that it waits for."""
    before: Orders
    """The steps that must be done before a step, if there are any."""
    is_fixed: bool = True
    """False if the outcome of a call may still change the plan."""


type Planner = Callable[[Transaction], Plan]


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


def ready(transaction: Transaction, planner: Planner) -> Sequence[CallKey]:
    """Return the unfinished calls that wait for no other call, in the order of the plan. After `complete`,
    those beyond `UNTRIED_MAX` are left out."""
    progress = _progress(transaction, planner)
    front, _ = progress.walk(transaction.is_done)
    return [progress.calls[position] for position in front]


def complete(transaction: Transaction, planner: Planner) -> bool:
    """Mark the operations that are done without a call. Return whether the whole plan is done."""

    def is_done(key: CallKey) -> bool:
        if transaction.is_done(key):
            return True
        if transaction.url(key):
            return False
        transaction.calls[key] = Call(status=CallStatus.SUCCEED)
        return True

    progress = _progress(transaction, planner)
    progress.front, waits = progress.walk(is_done)
    progress.waits |= waits
    if progress.held or len(progress.front) > UNTRIED_MAX:
        progress.hold_back(transaction)
    return not (progress.front or any(progress.waits.values()))


@dataclass(slots=True)
class _Progress:
    """A topological sort of a plan, paused at the calls that were unfinished at the last `complete`. Calls
    are identified by their positions in the plan.

    `ready` does not advance the sort, so a caller can test what would follow if a call succeeded.
    """

    calls: list[CallKey]
    after: dict[int, list[int]]
    """The dependents of each call."""
    waits: dict[int, int]
    """The number of unfinished dependencies of each call."""
    front: list[int]
    """The unfinished calls with no pending dependencies, except those in `held`."""
    held: dict[str, list[int]]
    """By URL, a heap of the calls beyond `UNTRIED_MAX`."""

    @classmethod
    def of(cls, plan: Plan) -> _Progress:
        positions = {step: position for position, step in enumerate(plan.calls)}
        progress = cls([*plan.calls.values()], {}, {}, [], {})
        for step, position in positions.items():
            earlier = plan.before.get(step, ())
            for each in earlier:
                progress.waits[position] = progress.waits.get(position, 0) + 1
                if each in positions:  # otherwise it is never done
                    progress.after.setdefault(positions[each], []).append(position)
            if not earlier:
                progress.front.append(position)
        return progress

    def walk(self, is_done: Callable[[CallKey], bool]) -> tuple[list[int], dict[int, int]]:
        """Return what `front` would be now, and the entries of `waits` that would change."""
        reached, front = [*self.front], []
        waits: dict[int, int] = {}
        for position in reached:  # the list grows during iteration
            if not is_done(self.calls[position]):
                front.append(position)
                continue
            for later in self.after.get(position, ()):
                waits[later] = waits.get(later, self.waits[later]) - 1
                if not waits[later]:
                    reached.append(later)
        return sorted(front), waits

    def hold_back(self, transaction: Transaction) -> None:
        """Leave the first `UNTRIED_MAX` untried calls to each URL in `front`, and the others in `held`."""
        front = []
        for position in self.front:
            key = self.calls[position]
            if key in transaction.calls:
                front.append(position)
            else:
                heappush(self.held.setdefault(transaction.url(key), []), position)
        for heap in self.held.values():
            front += [heappop(heap) for _ in range(min(len(heap), UNTRIED_MAX))]
        self.front, self.held = front, {url: heap for url, heap in self.held.items() if heap}


def _progress(transaction: Transaction, planner: Planner) -> _Progress:
    kept = transaction.cached(_no_progress)
    if planner in kept:
        return kept[planner]
    plan = planner(transaction)
    progress = _Progress.of(plan)
    if plan.is_fixed:
        kept[planner] = progress
    return progress


def _no_progress(_: Transaction) -> dict[Planner, _Progress]:
    return {}
