"""What a node knows in memory about workers, unfinished workflows and queues.

It may be behind the store. So it only suggests what a worker should ask for, and decides nothing.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from math import inf
from typing import Final

from coordinator.storage import encoding, keys, workflows
from coordinator.storage.kv import Change, Item
from coordinator.storage.workflows import Queue, Run
from coordinator.workflows import machine
from coordinator.workflows.leases import Heartbeat, LeaseClock
from coordinator.workflows.machine import Lease

MINUTE_MS: Final = 60_000


def free_slots(run: Run, queue: Queue, now: int) -> float:
    """Return how many workflows with the limits of `run` may begin. `now` is by the coordinator's clock."""
    begun = sum(now - at < MINUTE_MS for at in queue.begun)
    return min(
        run.at_once - len(queue.running) if run.at_once else inf,
        run.per_minute - begun if run.per_minute else inf,
    )


class Service:
    """The workers of one service, and its unfinished workflows."""

    def __init__(self, clock: LeaseClock, unreadable: Container[str] = ()) -> None:
        self._clock = clock
        self.unreadable = unreadable
        """Workflows with damaged records. They get no hints, since a worker would ask for them forever."""
        self.heartbeats: dict[str, Heartbeat] = {}
        self.runs: dict[str, Run] = {}
        self.by_worker: dict[str, dict[str, Run]] = {}
        """The same by their owner, which may be ""."""
        self.unread: dict[str, Run] = {}
        """Those of them that have news for their owner."""
        self.mailboxes: dict[str, dict[str, bool]] = {}
        """For workflows without a journal: the names of their events, and whether each was received."""
        self.queues: dict[str, Queue] = {}
        self.queue_revisions: dict[str, int] = {}
        self.limited: Counter[str] = Counter()
        """The number of unfinished workflows of each function that has limits."""
        self.changed = asyncio.Event()
        """Set when there may be news for a worker."""

    @property
    def is_empty(self) -> bool:
        return not (self.runs or self.heartbeats or self.mailboxes or self.queues)

    @property
    def is_in_use(self) -> bool:
        return bool(self.runs or self.heartbeats)

    def lease(self, worker: str) -> Lease:
        return self._clock.lease(self.heartbeats.get(worker))

    def is_alive(self, worker: str) -> bool:
        return self.lease(worker) is Lease.HELD

    def queue(self, function: str) -> Queue:
        """Return a function's queue, with only the workflows that still have their slot."""
        queue = self.queues.get(function, Queue())
        return Queue(tuple(filter(self.has_owner, queue.running)), queue.begun)

    def has_owner(self, gid: str) -> bool:
        return gid in self.runs and bool(self.runs[gid].process)

    def is_over_for(self, worker: str, gid: str) -> bool:
        """Return whether a worker can stop waiting for a workflow, and should ask about it: it has ended, is
        halted, or belongs to another service."""
        return gid not in self.runs or machine.is_halted_for(self.runs[gid], worker)

    def unread_of(self, worker: str) -> list[str]:
        """Return the workflows of a worker that have news for it."""
        running = self.by_worker.get(worker, {})
        return [gid for gid in self.unread if gid in running and gid not in self.unreadable]

    def free(self, worker: str, now: int, accepts: Callable[[Run], bool]) -> Iterator[tuple[str, int]]:
        """Yield the workflows that a worker can take over, each with the number of workers it has lost."""
        slots: dict[str, float] = {}
        for owner, runs in self.by_worker.items():
            lease = self.lease(owner)
            for gid, run in () if lease is Lease.HELD else runs.items():
                if machine.is_barred(run, worker) or not accepts(run) or gid in self.unreadable:
                    continue
                if machine.needs_slot(run):
                    if run.queue not in slots:
                        slots[run.queue] = free_slots(run, self.queue(run.queue), now)
                    if slots[run.queue] <= 0:
                        continue
                    slots[run.queue] -= 1
                yield gid, machine.expiries(run, lease)

    def receive_run(self, gid: str, run: Run | None) -> None:
        before = self.runs.get(gid)
        if run is not None and run.queue:
            self.limited[run.queue] += 1
        if before is not None and before.queue:
            self.limited[before.queue] -= 1
            if not self.limited[before.queue]:
                del self.limited[before.queue]
        if before is not None and (run is None or run.process != before.process):
            of_worker = self.by_worker[before.process]
            del of_worker[gid], self.runs[gid]
            if not of_worker:
                del self.by_worker[before.process]
            self.changed.set()
        self.unread.pop(gid, None)
        if run is not None:
            self.runs[gid] = self.by_worker.setdefault(run.process, {})[gid] = run
            if run.is_unread and run.process:
                self.unread[gid] = run
            if run.is_unread or not run.process:
                self.changed.set()

    def receive_event(self, gid: str, name: str, value: bytes | None) -> None:
        mailbox = self.mailboxes.setdefault(gid, {})
        if value is not None:
            mailbox[name] = value == workflows.RECEIVED
            self.changed.set()
            return
        mailbox.pop(name, None)
        if not mailbox:
            del self.mailboxes[gid]

    def receive_queue(self, function: str, item: Item | Change) -> None:
        if item.value is None:
            self.queues.pop(function, None)
            self.queue_revisions.pop(function, None)
        else:
            self.queues[function], self.queue_revisions[function] = workflows.queue(item.value), item.revision

    def receive_heartbeat(self, worker: str, item: Item | Change) -> None:
        if item.value is None:
            self.heartbeats.pop(worker, None)
        else:
            timeout_ms = encoding.decode(item.value)["patience_ms"]
            self.heartbeats[worker] = Heartbeat(item.revision, timeout_ms, self._clock.now_s)
        if not self.is_alive(worker) and worker in self.by_worker:
            self.changed.set()


class Index:
    """All services."""

    def __init__(self, monotonic_s: Callable[[], float], unreadable: Container[str] = ()) -> None:
        self.clock = LeaseClock(monotonic_s)
        self._unreadable = unreadable
        self.services: dict[str, Service] = {}

    def service(self, name: str) -> Service:
        return self.services.get(name) or Service(self.clock, self._unreadable)

    def find(self, gid: str) -> tuple[str, Run] | None:
        """Return the service and the state of an unfinished workflow."""
        for name, service in self.services.items():
            if run := service.runs.get(gid):
                return name, run
        return None

    def load(self, items: Iterable[Item]) -> None:
        """Start over with all keys below `workflows.SERVICES`."""
        self.services.clear()
        self.clock.tick()
        for item in items:
            self.receive(item)

    def receive(self, item: Item | Change) -> None:
        """Apply a change of a key below `workflows.SERVICES`."""
        name, kind, last, *event = map(keys.unescape, item.key.removeprefix(workflows.SERVICES).split("/"))
        service = self.services[name] = self.service(name)
        if kind == "run":
            service.receive_run(last, None if item.value is None else workflows.run(item.value))
        elif kind == "event":
            service.receive_event(last, event[0], item.value)
        elif kind == "queue":
            service.receive_queue(last, item)
        else:
            service.receive_heartbeat(last, item)
        if service.is_empty:
            del self.services[name]
