"""The dependency graph of a concurrent saga: `orders` maps each step to the steps that it waits for.

With a thousand steps, half a million edges are possible, and a request may have them all. Most are implied by
others: if 2 waits for 1, and 1 waits for 0, then 2 need not name 0.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import reduce
from operator import or_

type Orders = Mapping[int, Collection[int]]


class Cycle(ValueError):
    """The dependencies form a cycle, so none of its steps could ever start."""


def sequential(count: int) -> Orders:
    """Return the dependencies of a sequential saga."""
    return {step: (step - 1,) for step in range(1, count)}


def in_order(orders: Orders, count: int) -> Sequence[int]:
    """Return all steps in topological order: each after those that it waits for. Raises Cycle."""
    if all(max(earlier, default=-1) < step for step, earlier in orders.items()):
        return range(count)  # the usual case: already sorted
    ordered: list[int] = []
    placed: set[int] = set()
    seen: set[int] = set()
    pending = [*reversed(range(count))]
    while pending:
        step = pending[-1]
        earlier = orders.get(step, ())
        if step in placed:
            pending.pop()
        elif placed.issuperset(earlier):
            placed.add(step)
            ordered.append(step)
        elif step in seen:
            raise Cycle(_cycle(orders, placed, step))
        else:
            seen.add(step)
            pending += {*earlier} - placed
    return ordered


def _cycle(orders: Orders, placed: Collection[int], step: int) -> str:
    path: list[int] = []
    while step not in path:
        path.append(step)
        step = next(earlier for earlier in orders[step] if earlier not in placed)
    return " after ".join(map(str, [*path[path.index(step) :], step]))


def steps_before(orders: Orders, count: int) -> Sequence[int]:
    """Return the transitive dependencies of each step as a bit mask, in which step 0 is the lowest bit.
    Raises Cycle."""
    before, until = [0] * count, [0] * count
    for step in in_order(orders, count):
        before[step] = reduce(or_, map(until.__getitem__, orders.get(step, ())), 0)
        until[step] = before[step] | 1 << step
    return before


def simplified(orders: Orders, count: int) -> Mapping[int, tuple[int, ...]]:
    """Return the transitive reduction: the same order, without implied dependencies. Raises Cycle."""
    in_order(orders, count)
    # If each step names all earlier ones, this cheap first pass leaves only the last of them.
    fewer = {
        step: {*earlier}.difference(orders.get(max(earlier), ()))
        for step, earlier in orders.items()
        if earlier
    }
    before = steps_before(fewer, count)
    needed = {}
    for step, earlier in fewer.items():
        directly = before[step] & ~reduce(or_, map(before.__getitem__, earlier))
        needed[step] = tuple(earlier) if directly.bit_count() == len(earlier) else _bits(directly)
    return needed


def _bits(number: int) -> tuple[int, ...]:
    positions = []
    while number:
        lowest = number & -number
        positions.append(lowest.bit_length() - 1)
        number ^= lowest
    return tuple(positions)
