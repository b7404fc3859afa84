"""The dependency graph of a concurrent saga: `orders` maps each step to the steps that it waits for.

With a thousand steps, half a million edges are possible, and a request may have them all. Most are implied by
others: if 2 waits for 1, and 1 waits for 0, then 2 need not name 0.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import reduce
from operator import or_

type Orders = Mapping[int, Collection[int]]


class Cycle(ValueError):
    """The dependencies form a cycle, so none of its steps could ever start."""


def sequential(count: int) -> Orders:
    return {step: (step - 1,) for step in range(1, count)}


def topological_order(orders: Orders, count: int) -> Sequence[int]:
    """Return the steps sorted so that each comes after its dependencies. Raises Cycle."""
    if all(max(dependencies, default=-1) < step for step, dependencies in orders.items()):
        return range(count)  # the usual case: already sorted
    ordered: list[int] = []
    done: set[int] = set()
    visiting: set[int] = set()
    pending = [*reversed(range(count))]
    while pending:
        step = pending[-1]
        dependencies = orders.get(step, ())
        if step in done:
            pending.pop()
        elif done.issuperset(dependencies):
            done.add(step)
            ordered.append(step)
        elif step in visiting:
            raise Cycle(_describe_cycle(orders, done, step))
        else:
            visiting.add(step)
            pending += {*dependencies} - done
    return ordered


def _describe_cycle(orders: Orders, done: Collection[int], step: int) -> str:
    path: list[int] = []
    while step not in path:
        path.append(step)
        step = next(dependency for dependency in orders[step] if dependency not in done)
    return " after ".join(map(str, [*path[path.index(step) :], step]))


def transitive_dependencies(orders: Orders, count: int) -> Sequence[int]:
    """Return the transitive dependencies of each step as a bit mask, in which step 0 is the lowest bit.
    Raises Cycle."""
    ancestors, with_self = [0] * count, [0] * count
    for step in topological_order(orders, count):
        ancestors[step] = reduce(or_, map(with_self.__getitem__, orders.get(step, ())), 0)
        with_self[step] = ancestors[step] | 1 << step
    return ancestors


def transitive_reduction(orders: Orders, count: int) -> Mapping[int, tuple[int, ...]]:
    """Return an equivalent graph without the dependencies that others imply. Raises Cycle."""
    topological_order(orders, count)
    # A cheap first pass: drop what the step's last dependency already depends on. If every step lists all
    # earlier steps, this leaves one dependency each.
    pruned = {
        step: {*dependencies}.difference(orders.get(max(dependencies), ()))
        for step, dependencies in orders.items()
        if dependencies
    }
    ancestors = transitive_dependencies(pruned, count)
    reduced = {}
    for step, dependencies in pruned.items():
        direct = ancestors[step] & ~reduce(or_, map(ancestors.__getitem__, dependencies))
        reduced[step] = tuple(dependencies) if direct.bit_count() == len(dependencies) else _set_bits(direct)
    return reduced


def _set_bits(number: int) -> tuple[int, ...]:
    positions = []
    while number:
        lowest = number & -number
        positions.append(lowest.bit_length() - 1)
        number ^= lowest
    return tuple(positions)
