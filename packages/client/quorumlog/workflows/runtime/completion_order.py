"""Orders the completion of `as_finished` branches by the journal rather than by thread timing.

An async branch handles each journal entry before the next one is delivered. A blocking branch, however,
computes in its thread while later entries wake other branches, so real time could change the order. Instead,
each branch has a logical clock that ticks when the branch is woken and stands still while it computes.
Results are yielded in logical time order, so each waits for any branch that was woken earlier and is still
computing.
"""

import asyncio
import heapq
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from math import inf
from typing import Final

_TICKS: Final = count(1)


class LogicalClock:
    """The logical time of one branch, which advances only when the branch is woken."""

    def __init__(self, changed: asyncio.Event, busy: set[LogicalClock], parent: LogicalClock | None) -> None:
        """Create a clock that sets `changed` whenever its `earliest_end` may have changed.

        It is in `busy` while it computes or joins, since only then can it end without being woken.
        """
        self.time = 0
        """The time at which the branch was last woken, or 0 if it has not waited yet."""
        self.has_ended = False
        self._changed, self._busy = changed, busy
        self._parent = parent
        self._is_running = self._is_computing = False
        self._joined: Sequence[LogicalClock] = ()
        self._external_waits = 0

    @property
    def earliest_end(self) -> float:
        """The earliest time at which the branch can end; infinity if something must wake it first."""
        if self._external_waits and not self.has_ended:
            return inf
        if self.has_ended or self._is_computing:
            return self.time
        return max(self.time, *(clock.earliest_end for clock in self._joined)) if self._joined else inf

    def start(self) -> None:
        CLOCK.set(self)
        self._resume()

    def stop(self) -> None:
        self._tick()
        self.has_ended = True
        self._notify()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Stop the clock during the block, while the branch's thread runs."""
        self._tick()
        self._is_computing = True
        self._busy.add(self)
        try:
            yield
        finally:
            self._is_computing = False
            self._end_busy()

    @contextmanager
    def joining(self, branches: Sequence[LogicalClock]) -> Iterator[None]:
        """Wait for inner branches during the block, and advance the clock to the latest of their times."""
        self._tick()
        self._joined = branches
        self._busy.add(self)
        try:
            yield
        finally:
            self._joined = ()
            self.time = max(self.time, *(branch.time for branch in branches))
            self._end_busy()

    @contextmanager
    def external_wait(self) -> Iterator[None]:
        """Let other branches finish first during the block, while the thread may be blocked on a future."""
        self._external_waits += 1
        self._notify()
        try:
            yield
        finally:
            self._external_waits -= 1
            if not self.has_ended:
                self.time = next(_TICKS)

    def _end_busy(self) -> None:
        if not (self._is_computing or self._joined):
            self._busy.discard(self)
        self._resume()
        self._notify()

    def _resume(self) -> None:
        """Keep the clock from ticking until the task yields to the event loop, which counts as a wait."""
        self._is_running = True
        asyncio.get_running_loop().call_soon(self._suspend)

    def _suspend(self) -> None:
        self._is_running = False

    def _tick(self) -> None:
        if not self._is_running:
            self.time = next(_TICKS)

    def _notify(self) -> None:
        self._changed.set()
        if self._parent is not None:
            self._parent._notify()


CLOCK: Final[ContextVar[LogicalClock | None]] = ContextVar("clock", default=None)
"""The current branch's clock, or None in the top-level workflow function, which is not part of a race."""


class CompletionQueue:
    """A queue of the indexes of concurrent branches, ordered by their logical end times."""

    def __init__(self, branches: int) -> None:
        self._changed = asyncio.Event()
        self._ended: list[tuple[int, int]] = []
        self._busy: set[LogicalClock] = set()
        self.clocks = [LogicalClock(self._changed, self._busy, CLOCK.get()) for _ in range(branches)]

    def put(self, index: int) -> None:
        clock = self.clocks[index]
        clock.stop()
        heapq.heappush(self._ended, (clock.time or next(_TICKS), index))

    async def get(self) -> int:
        while not self._ended or self._may_end_before(self._ended[0][0]):
            self._changed.clear()
            await self._changed.wait()
        return heapq.heappop(self._ended)[1]

    def _may_end_before(self, time: int) -> bool:
        """Return whether a running branch may end before `time`, ignoring branches that never waited."""
        return any(0 < clock.earliest_end < time for clock in self._busy if not clock.has_ended)
