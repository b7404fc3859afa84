"""Allocates slots to workflows whose function has an `at_once` or `per_minute` limit.

The write that claims such a workflow also updates the function's queue with a compare-and-swap. Concurrent
writes would conflict, so a node batches its claims for one queue into a single write.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from coordinator.dependencies import Dependencies
from coordinator.errors import CoordinatorError, Unreadable
from coordinator.execution import bulk
from coordinator.storage import workflows
from coordinator.storage.kv import Write, Writer, combined
from coordinator.storage.workflows import Queue
from coordinator.workflows.index import Index, free_slots, recent_starts
from quorumlog._protocol import machine
from quorumlog._protocol.state import Run


class NoSlot(Exception):
    """The queue has no free slot, according to this node's copy of the store."""


@dataclass(slots=True, eq=False)
class _Claim:
    gid: str
    run: Run
    """The workflow's state before the claim, including its limits."""
    write: Write
    outcome: int | Exception | None = None
    is_done: bool = False


@dataclass
class _Waiters:
    """The pending claims of one queue. The request that holds the lock writes on behalf of all of them."""

    claims: list[_Claim] = field(default_factory=list)
    writer: asyncio.Lock = field(default_factory=asyncio.Lock)


class Slots:
    """Acquires slots for claims, batching the writes to each queue."""

    def __init__(self, deps: Dependencies, index: Index, write: Writer) -> None:
        self._deps = deps
        self._index = index
        self._write = write
        self._waiters: WeakValueDictionary[str, _Waiters] = WeakValueDictionary()

    async def take(self, service: str, gid: str, run: Run, write: Write) -> int | None:
        """Apply the write that claims a workflow, and take a slot in the same write. `run` carries the
        limits.

        Returns the revision, or None if the claim must be decided again. Raises NoSlot, CoordinatorError.
        """
        waiters = self._waiters.setdefault(workflows.queue_key(service, run.queue), _Waiters())
        claim = _Claim(gid, run, write)
        waiters.claims.append(claim)
        try:
            async with waiters.writer:
                while not claim.is_done:
                    await asyncio.sleep(0)  # let the other claims of the same batch join
                    await self._write_next(service, waiters.claims)
        finally:
            waiters.claims.remove(claim)
        if isinstance(claim.outcome, Exception):
            raise claim.outcome
        return claim.outcome

    async def _write_next(self, service: str, claims: Sequence[_Claim]) -> None:
        """Resolve as many pending claims as fit into one write."""
        waiting = [claim for claim in claims if not claim.is_done]
        group = waiting[: len(next(bulk.groups(claim.write for claim in waiting)))]
        key, clock = workflows.queue_key(service, group[0].run.queue), self._deps.clock
        item = await self._deps.kv.get(key)
        queue = await self._prune(service, Queue() if item is None else workflows.queue(item.value))
        admitted: dict[str, _Claim] = {}
        for claim in group:
            if claim.gid in admitted:  # another worker asks for the same workflow
                claim.is_done = True
            elif free_slots(claim.run, queue, clock) <= 0:
                claim.outcome, claim.is_done = NoSlot(), True
            else:
                admitted[claim.gid], queue = claim, _with_slot(queue, claim, clock.now())
        if not admitted:
            return
        update = Write({key: item.revision if item else 0}, {key: queue.encode()})
        outcome: int | Exception | None
        try:
            outcome = await self._write(combined([update, *(claim.write for claim in admitted.values())]))
        except CoordinatorError as error:
            outcome = error
        for claim in admitted.values():
            claim.outcome, claim.is_done = outcome, True

    async def _prune(self, service: str, queue: Queue) -> Queue:
        """Return a queue without the entries that no longer count against its limits."""
        index, clock = self._index.service(service), self._deps.clock
        # A slot can only be taken by a write to the queue, which would make this write fail. A workflow that
        # is dropped here therefore cannot have gained a slot in the meantime.
        running = [gid for gid in queue.running if index.has_slot(gid) or await self._has_slot(service, gid)]
        return Queue(tuple(running), recent_starts(queue, clock), (clock.now(), clock.steady.now()))

    async def _has_slot(self, service: str, gid: str) -> bool:
        """Return whether the store shows that a workflow holds a slot. A corrupt workflow holds none."""
        try:
            item = await self._deps.kv.get(workflows.run_key(service, gid))
        except Unreadable:
            return False
        return item is not None and machine.has_slot(workflows.run(item.value))


def _with_slot(queue: Queue, claim: _Claim, now: int) -> Queue:
    run = claim.run
    begun = queue.begun if run.starts else (*queue.begun, now)
    running = (*queue.running, claim.gid) if run.at_once else ()
    return Queue(running, begun, queue.written) if run.per_minute else Queue(running)
