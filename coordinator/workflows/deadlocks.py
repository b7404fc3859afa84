"""Finds child workflows that can never get a slot, because the parents that wait for them hold all slots."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from coordinator.storage.workflows import Run
from coordinator.workflows import machine
from coordinator.workflows.index import Index


def find_deadlocked(index: Index) -> set[str]:
    """Return the queued children whose queue is stuck.

    A queue is stuck if it is full, and each holder of a slot waits, directly or not, for a workflow in a
    queue that is stuck.
    """
    queued: defaultdict[tuple[str, str], dict[str, Run]] = defaultdict(dict)
    for name, service in index.services.items():
        for gid, run in service.by_worker.get("", {}).items():
            if run.parent and run.at_once and machine.needs_slot(run) and not run.is_stopped:
                queued[name, run.queue][gid] = run
    holders = {key: index.service(key[0]).queue(key[1]).running for key in queued}
    stuck = {
        key for key, runs in queued.items() if all(len(holders[key]) >= run.at_once for run in runs.values())
    }
    while True:
        waiting = {
            parent for key in stuck for run in queued[key].values() for parent in _ancestors(index, run)
        }
        moving = {key for key in stuck if not waiting.issuperset(holders[key])}
        if not moving:
            return {gid for key in stuck for gid, run in queued[key].items() if index.find(run.parent)}
        stuck -= moving


def _ancestors(index: Index, run: Run) -> Iterator[str]:
    seen = set()
    while run.parent not in seen and (found := index.find(run.parent)):
        seen.add(run.parent)
        yield run.parent
        _, run = found
