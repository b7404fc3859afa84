"""What a node knows in memory about one service: its workers, unfinished workflows, queues and events.

From that follows which workers are alive, and which workflows a worker may take over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Final

from coordinator.storage.workflows import Queue, Run

MINUTE_MS: Final = 60_000


@dataclass(slots=True)
class Process:
    revision: int
    patience_ms: int
    """How long it may be silent."""
    seen: int
    """When it was last heard of, by the coordinator's clock."""


class Service:
    """The processes of one service, and their workflows."""

    def __init__(self) -> None:
        self.processes: dict[str, Process] = {}
        self.runs: dict[str, Run] = {}
        """The unfinished workflows."""
        self.by_process: dict[str, dict[str, Run]] = {}
        """The same by the process that runs them."""
        self.events: dict[str, dict[str, bool]] = {}
        """The events of workflows by name, and whether each was received."""
        self.queues: dict[str, Queue] = {}
        """Of the functions that have limits."""
        self.changed = asyncio.Event()

    def running(self, queue: Queue) -> list[str]:
        """Return the workflows that have a place in a queue. One that nobody runs, for instance because it
        needs a person, has none."""
        return [gid for gid in queue.running if gid in self.runs and self.runs[gid].process]

    def room(self, run: Run, queue: Queue, now: int) -> float:
        """Return how many workflows may begin now that have the same limits as this one."""
        begun = sum(now - at < MINUTE_MS for at in queue.begun)
        return min(
            run.at_once - len(self.running(queue)) if run.at_once else inf,
            run.per_minute - begun if run.per_minute else inf,
        )

    def note(self, gid: str, run: Run | None) -> None:
        if known := self.runs.pop(gid, None):
            of_process = self.by_process[known.process]
            del of_process[gid]
            if not of_process:
                del self.by_process[known.process]
        if run is not None:
            self.runs[gid] = run
            self.by_process.setdefault(run.process, {})[gid] = run

    def is_alive(self, process: str, now: int) -> bool:
        known = self.processes.get(process)
        return known is not None and now - known.seen <= known.patience_ms

    def free(self, process: str, now: int) -> Iterator[str]:
        """Yield the workflows that this process can take over."""
        room: dict[str, float] = {}
        for other, runs in self.by_process.items():
            for gid, run in () if self.is_alive(other, now) else runs.items():
                if is_closed(run, process):
                    continue
                if run.queue and not other:
                    if run.queue not in room:
                        room[run.queue] = self.room(run, self.queues.get(run.queue, Queue()), now)
                    if room[run.queue] <= 0:
                        continue
                    room[run.queue] -= 1
                yield gid


def is_closed(run: Run, process: str) -> bool:
    """Return whether this process need not try to continue a workflow."""
    return run.is_stopped or process in run.tried
