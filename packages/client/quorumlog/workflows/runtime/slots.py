"""Limits how many workflows run concurrently in a worker. Each holds a slot, and the rest queue.

A workflow that waits for a child workflow keeps its thread, but lends its slot to awaited workflows.
Otherwise parents could hold all slots while their children are queued, which would be a deadlock.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Final

from ...databases import InvalidUsage

_RUNNING: Final[ContextVar[str]] = ContextVar("workflow", default="")
"""The id of the workflow whose function or step runs in the current context."""
_IS_TRANSACTION: Final[ContextVar[bool]] = ContextVar("is_transaction", default=False)


@contextmanager
def transaction() -> Iterator[None]:
    """Forbid waiting for a workflow in the block: it may need locks that this database transaction holds."""
    token = _IS_TRANSACTION.set(True)
    try:
        yield
    finally:
        _IS_TRANSACTION.reset(token)


class Slots:
    """The concurrency slots of one worker, and the queues of workflows that wait for one."""

    def __init__(self, number: float) -> None:
        self._free = number
        """Negative while slots are lent."""
        self._waiting: Counter[str] = Counter()
        """The workflows that are waiting for others, with the number of waits of each."""
        self._awaited: Counter[str] = Counter()
        """The workflows being waited for."""
        self._queue: dict[str, asyncio.Event] = {}
        self._awaited_queue: dict[str, asyncio.Event] = {}

    @property
    def next_in_queue(self) -> str:
        """The workflow that gets the next slot, or "" if the queues are empty."""
        return next(iter(self._awaited_queue or self._queue), "")

    @asynccontextmanager
    async def hold(self, gid: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it while the workflow `gid` runs in this task."""
        admitted = asyncio.Event()
        queue = self._awaited_queue if gid in self._awaited else self._queue
        queue[gid] = admitted
        self._admit_waiters()
        try:
            await admitted.wait()
            _RUNNING.set(gid)
            _IS_TRANSACTION.set(False)  # the context was copied from the starter
            yield
        finally:
            self._queue.pop(gid, None)
            self._awaited_queue.pop(gid, None)
            self._free += admitted.is_set()
            self._admit_waiters()

    @contextmanager
    def lend(self, gid: str) -> Iterator[None]:
        """Lend the current workflow's slot, if there is one, while it waits for the workflow `gid`."""
        if _IS_TRANSACTION.get():
            raise InvalidUsage(
                f"it must not wait for workflow {gid}, which may need its locks. Run that workflow in an"
                " earlier step, such as `run.step(pack.run, ...)`"
            )
        parent = _RUNNING.get()
        if not parent:
            yield
            return
        with _increment(self._waiting, parent), _increment(self._awaited, gid):
            if gid in self._queue:
                self._awaited_queue[gid] = self._queue.pop(gid)
            self._admit_waiters()
            yield

    def _admit_waiters(self) -> None:
        while self._awaited_queue and self._free + len(self._waiting) > 0:
            self._admit_first(self._awaited_queue)
        while self._queue and self._free > 0:
            self._admit_first(self._queue)

    def _admit_first(self, queue: dict[str, asyncio.Event]) -> None:
        self._free -= 1
        queue.pop(next(iter(queue))).set()


@contextmanager
def _increment(counter: Counter[str], gid: str) -> Iterator[None]:
    counter[gid] += 1
    try:
        yield
    finally:
        counter[gid] -= 1
        if not counter[gid]:
            del counter[gid]
