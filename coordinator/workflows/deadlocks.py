"""Finds workflows that wait for each other in a circle.

Locks alone cannot form one (`locks.py`). But a parent keeps its lock and its slot while it waits for a child,
and the child may wait for either. Workflows may also wait for each other's ends.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import TypeAlias

from coordinator.workflows.index import Index
from quorumlog._protocol.state import Run

_Node: TypeAlias = str | tuple[str, str]
"""A workflow, or the full queue of a service and a function."""


def find_deadlocked(index: Index) -> dict[str, str]:
    """Return the workflows that wait in a circle, each with a text for the operator."""
    waits: defaultdict[_Node, set[_Node]] = defaultdict(set)
    queued: dict[str, str] = {}
    for name, service in index.services.items():
        for gid, run in service.queued_children():
            queue = name, run.queue
            if queue not in waits:
                waits[queue].update(service.queue(run.queue).running)
            if len(waits[queue]) >= run.at_once and index.find(run.parent):
                waits[gid].add(queue)
                queued[gid] = _waits_for_slot(run)
    for gid in [*queued, *(gid for service in index.services.values() for gid in service.locking_children)]:
        for parent, child in _ancestors(index, gid):
            waits[parent].add(child)
    for gid, others in index.awaited.items():
        # A workflow that waits for nothing itself is in no circle.
        if blocked := [other for other in others if other in index.awaited or _is_blocked(index, other)]:
            waits[gid].update(blocked)
    locking: list[str] = []
    for service in index.services.values() if waits else ():  # without a child that waits, there is no circle
        for later, earlier in service.locks.waits():
            waits[later].add(earlier)
            locking.append(later)
    stuck = _stuck(waits)
    found = {gid: text for gid, text in queued.items() if gid in stuck}
    in_circles = _in_circles(stuck)
    for gid in filter(in_circles.__contains__, locking):
        other = min(each for each in stuck[gid] if isinstance(each, str))
        found[gid] = (
            f"deadlock: it waits for a lock behind {other}, which in turn waits for this workflow. A"
            " child cannot get a key that its parent holds. Cancel one of them"
        )
    return found | _awaiting_each_other(index, in_circles)


def _awaiting_each_other(index: Index, in_circles: set[_Node]) -> dict[str, str]:
    """Return the workflows whose circle has neither a lock nor a queue."""
    stuck = _stuck({gid: in_circles & {*index.awaited[gid]} for gid in index.awaited.keys() & in_circles})
    return {
        str(
            gid
        ): f"deadlock: it waits for the end of {min(map(str, stuck[gid]))}, which in turn waits for this"
        " workflow. Cancel one of them"
        for gid in _in_circles(stuck)
    }


def _is_blocked(index: Index, gid: str) -> bool:
    """Return whether a workflow waits for a lock."""
    return any(gid in service.locking for service in index.services.values())


def _ancestors(index: Index, gid: str) -> Iterator[tuple[str, str]]:
    """Yield each ancestor of a workflow, with its child on the way there."""
    seen = {gid}
    while (found := index.find(gid)) and (parent := found[1].parent) and parent not in seen:
        yield parent, gid
        seen.add(gid := parent)


def _stuck(waits: Mapping[_Node, set[_Node]]) -> dict[_Node, set[_Node]]:
    """Return what waits forever, and for which others of these.

    A workflow can end once all that it waits for can. A queue moves once any holder of a slot can end.
    """
    waiters: defaultdict[_Node, list[_Node]] = defaultdict(list)
    for node, others in waits.items():
        for other in others:
            waiters[other].append(node)
    left = {node: len(others) if isinstance(node, str) else 1 for node, others in waits.items() if others}
    moving = [node for node in waiters if node not in left]
    while moving:
        for node in waiters[moving.pop()]:
            left[node] -= 1
            if not left[node]:
                moving.append(node)
    stuck = {node for node, count in left.items() if count > 0}
    return {node: waits[node] & stuck for node in stuck}


def _in_circles(stuck: Mapping[_Node, set[_Node]]) -> set[_Node]:
    """Leave out what is merely stuck behind a circle: cancelling that would not help."""
    waiters = Counter(other for others in stuck.values() for other in others)
    outside = [node for node in stuck if not waiters[node]]
    while outside:
        for other in stuck[outside.pop()]:
            waiters[other] -= 1
            if not waiters[other]:
                outside.append(other)
    return {node for node in stuck if waiters[node]}


def _waits_for_slot(run: Run) -> str:
    advice = (
        "To let its rollback go on without a slot, run `quorumlog tx retry`"
        if run.is_aborting
        else "Give the children a function of their own, or raise at_once; then cancel the parents and start "
        "them again"
    )
    return (
        f"it waits for a slot of {run.queue}, but all {run.at_once} are held by workflows that wait for "
        f"queued children, as {run.parent} does for this one. {advice}"
    )
