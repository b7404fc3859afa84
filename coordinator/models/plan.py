"""Plans: sets of calls with dependencies. Each model builds a plan for a transaction's current direction,
forward or rollback.

An operation with an empty URL completes without a call, but only after its dependencies. The compensation of
a skipped action completes early, so its dependents also wait for its dependencies.

A transaction may have a thousand steps, and its model is queried several times per step. The transaction
therefore caches its plans and their progress, which keeps the cost per step constant.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from heapq import heappop, heappush
from typing import Final, NamedTuple

from coordinator.models.orders import Orders, sequential
from coordinator.transaction import Call, CallKey, CallStatus, Transaction

PLAN_CACHE_SIZE: Final = 64
"""How many plans to cache. Most transactions have a few steps with the same ids, and can share a plan."""
UNTRIED_MAX: Final = 40
"""The limit on untried calls per URL that are reported as ready at a time. This keeps each step from
scanning a thousand calls. It exceeds the concurrency limit of a route (`coordinator.participants.admission`),
so it never delays a call."""


class Plan(NamedTuple):
    """A set of calls and their dependencies. Treat it as immutable: plans are cached, and shared between
    transactions."""

    calls: dict[int, CallKey]
    """The calls by step number, in topological order."""
    dependencies: Orders
    """The steps that each step depends on. Steps without dependencies may be omitted."""
    is_fixed: bool = True
    """False if the outcome of a call may still change the plan."""


type Planner = Callable[[Transaction], Plan]


def concurrent_plan(transaction: Transaction, op: str) -> Plan:
    return _concurrent_plan(_branch_ids(transaction, op), op)


def sequential_plan(transaction: Transaction, op: str) -> Plan:
    return _sequential_plan(_branch_ids(transaction, op), op)


def _branch_ids(transaction: Transaction, op: str) -> tuple[str, ...]:
    return tuple([branch.branch_id for branch in transaction.branches if op in branch.urls])


@lru_cache(PLAN_CACHE_SIZE)
def _concurrent_plan(branch_ids: tuple[str, ...], op: str) -> Plan:
    return Plan({step: CallKey(branch_id, op) for step, branch_id in enumerate(branch_ids)}, {})


@lru_cache(PLAN_CACHE_SIZE)
def _sequential_plan(branch_ids: tuple[str, ...], op: str) -> Plan:
    return Plan(_concurrent_plan(branch_ids, op).calls, sequential(len(branch_ids)))


def ready(transaction: Transaction, planner: Planner) -> Sequence[CallKey]:
    """Return the unfinished calls whose dependencies are done, in plan order. Calls that `complete` has
    deferred (see `UNTRIED_MAX`) are omitted."""
    sort = _get_sort(transaction, planner)
    frontier, _ = sort.walk(transaction.is_done)
    return [sort.calls[position] for position in frontier]


def complete(transaction: Transaction, planner: Planner) -> bool:
    """Advance the plan, marking calls with an empty URL as done. Return whether the whole plan is done."""

    def is_done(key: CallKey) -> bool:
        if transaction.is_done(key):
            return True
        if transaction.url(key):
            return False
        transaction.calls[key] = Call(status=CallStatus.SUCCEED)
        return True

    sort = _get_sort(transaction, planner)
    sort.frontier, in_degree = sort.walk(is_done)
    sort.in_degree |= in_degree
    if sort.deferred or len(sort.frontier) > UNTRIED_MAX:
        sort.defer_excess(transaction)
    return not (sort.frontier or any(sort.in_degree.values()))


@dataclass(slots=True)
class _TopologicalSort:
    """The state of an incremental topological sort (Kahn's algorithm) of a plan. Calls are identified by
    their positions in the plan.

    Only `complete` advances the sort. `ready` leaves it unchanged, so a caller can test which calls would
    follow if a call succeeded.
    """

    calls: list[CallKey]
    dependents: dict[int, list[int]]
    in_degree: dict[int, int]
    """The number of unfinished dependencies of each call."""
    frontier: list[int]
    """The unfinished calls with an in-degree of zero, except those in `deferred`."""
    deferred: dict[str, list[int]]
    """The ready calls in excess of `UNTRIED_MAX`, as a heap for each URL."""

    @classmethod
    def from_plan(cls, plan: Plan) -> _TopologicalSort:
        positions = {step: position for position, step in enumerate(plan.calls)}
        sort = cls([*plan.calls.values()], {}, {}, [], {})
        for step, position in positions.items():
            dependencies = plan.dependencies.get(step, ())
            for dependency in dependencies:
                sort.in_degree[position] = sort.in_degree.get(position, 0) + 1
                if dependency in positions:  # a dependency outside the plan never completes
                    sort.dependents.setdefault(positions[dependency], []).append(position)
            if not dependencies:
                sort.frontier.append(position)
        return sort

    def walk(self, is_done: Callable[[CallKey], bool]) -> tuple[list[int], dict[int, int]]:
        """Walk past the finished calls without changing the sort. Return the new frontier and the in-degrees
        that changed."""
        queue, frontier = [*self.frontier], []
        in_degree: dict[int, int] = {}
        for position in queue:  # the list grows during iteration
            if not is_done(self.calls[position]):
                frontier.append(position)
                continue
            for dependent in self.dependents.get(position, ()):
                in_degree[dependent] = in_degree.get(dependent, self.in_degree[dependent]) - 1
                if not in_degree[dependent]:
                    queue.append(dependent)
        return sorted(frontier), in_degree

    def defer_excess(self, transaction: Transaction) -> None:
        """Keep at most `UNTRIED_MAX` untried calls per URL in the frontier, and defer the rest."""
        frontier = []
        for position in self.frontier:
            key = self.calls[position]
            if key in transaction.calls:
                frontier.append(position)
            else:
                heappush(self.deferred.setdefault(transaction.url(key), []), position)
        for heap in self.deferred.values():
            frontier += [heappop(heap) for _ in range(min(len(heap), UNTRIED_MAX))]
        self.frontier, self.deferred = frontier, {url: heap for url, heap in self.deferred.items() if heap}


def _get_sort(transaction: Transaction, planner: Planner) -> _TopologicalSort:
    cache = transaction.cached(_new_sort_cache)
    if planner in cache:
        return cache[planner]
    plan = planner(transaction)
    sort = _TopologicalSort.from_plan(plan)
    if plan.is_fixed:
        cache[planner] = sort
    return sort


def _new_sort_cache(_: Transaction) -> dict[Planner, _TopologicalSort]:
    return {}
