"""Cooperative time slicing of long work on the event loop.

No iteration of the loop may take over 20 ms, since the loop also sends heartbeats. So work that scans many
keys is a generator that yields None (a *yield point*) after each *slice* of about `SLICE_BYTES`. The same
generator serves two callers: `run_sliced` drives a read and lets the loop run in between; `run_at_once`
drives work that must not be interrupted.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from math import inf
from time import perf_counter
from weakref import WeakKeyDictionary

type Sliced[T] = Generator[None, None, T]
"""Work that yields at every point where it may pause, and returns a T."""

SLICE_BYTES = 128 * 1024
"""Bytes of records handled between two yields, with `RECORD_COST_BYTES` added for each record: 300 to 1,000
records of the usual size, well under a millisecond."""

RECORD_COST_BYTES = 128

QUANTUM_SECONDS = 0.001
"""How long a sliced read runs before it yields to the event loop."""

LONG_READ_SECONDS = 0.02
"""A read that has run for longer than this is a long read. Long reads sleep between their quanta, so that
together they use half of the loop's time. Otherwise a request, which needs ten or more loop iterations, would
wait for one quantum in each of them. Long reads do not sleep while the member is idle."""

ITERATION_SECONDS = 0.008
"""The approximate time budget of all reads in one iteration of the loop. A single read barrier can release a
thousand scans, and giving each of them a quantum would delay heartbeats for two seconds."""


BACKGROUND_SHARE = 0.05
"""Share of the loop's time for background work."""
BACKGROUND_QUANTUM_SECONDS_MAX = 0.005
"""A busy loop wakes background work late. The quantum then grows up to this limit to preserve its share."""

IDLE_SECONDS = 0.15
"""After this long without activity, long-running work stops throttling itself."""


class Idleness:
    """Detects whether clients may be waiting for the event loop."""

    def __init__(self, activity: Callable[[], int]) -> None:
        """Track `activity`, which returns a number that changes while clients are being served."""
        self._activity = activity
        self._last = activity()
        self._changed_s = -inf

    def is_idle(self, now_s: float) -> bool:
        """Return whether no activity was observed in the last `IDLE_SECONDS`. Activity from before this
        object was created is ignored, since it includes the request that started the work."""
        if (current := self._activity()) != self._last:
            self._last, self._changed_s = current, now_s
        return now_s - self._changed_s >= IDLE_SECONDS


class _ReadScheduler:
    """Shares each iteration's time budget among the reads of one loop. A read that finds the budget spent
    waits in a queue, and each later iteration releases one. Short reads bypass the queue while budget is
    left."""

    __slots__ = ("__weakref__", "_is_scheduled", "_spent_s", "_waiting", "long_reads")

    def __init__(self) -> None:
        self.long_reads = 0
        self._spent_s = 0.0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_scheduled = False

    @property
    def is_spent(self) -> bool:
        return self._spent_s >= ITERATION_SECONDS

    def spend(self, seconds: float) -> None:
        self._spent_s += seconds
        self._schedule_next_iteration()

    async def wait(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        self._schedule_next_iteration()
        await future

    async def throttle(self, quantum_s: float) -> None:
        """Sleep after a quantum of a long read."""
        await asyncio.sleep(quantum_s * (2 * self.long_reads - 1))
        if self.is_spent:
            await self.wait()

    def _schedule_next_iteration(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._spent_s = 0.0
        self._is_scheduled = False
        while self._waiting:
            future = self._waiting.popleft()
            if not future.done():  # skip the futures of cancelled readers
                future.set_result(None)
                self._schedule_next_iteration()
                return


_schedulers: WeakKeyDictionary[asyncio.AbstractEventLoop, _ReadScheduler] = WeakKeyDictionary()


def run_at_once[T](work: Sliced[T]) -> T:
    """Run `work` to completion without yielding to the event loop."""
    while True:
        try:
            next(work)
        except StopIteration as stop:
            result: T = stop.value
            return result


async def run_in_background[T](work: Sliced[T], share: float = BACKGROUND_SHARE) -> T:
    """Run `work` in short bursts, sleeping in between so that it uses about `share` of the loop's time."""
    quantum_s = QUANTUM_SECONDS
    try:
        while True:
            start_s = perf_counter()
            while (spent_s := perf_counter() - start_s) < quantum_s:
                next(work)
            pause_s = spent_s / share
            await asyncio.sleep(pause_s)
            late_s = perf_counter() - start_s - spent_s - pause_s
            quantum_s = min(max(late_s * share, QUANTUM_SECONDS), BACKGROUND_QUANTUM_SECONDS_MAX)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        work.close()


async def run_sliced[T](work: Sliced[T], activity: Callable[[], int] | None = None) -> T:
    """Run `work`, yielding to the event loop about every `QUANTUM_SECONDS`. Concurrent reads share a time
    budget, and long ones are throttled to half of the loop's time, unless `activity` shows `Idleness`."""
    loop = asyncio.get_running_loop()
    scheduler = _schedulers.get(loop)
    if scheduler is None:
        scheduler = _schedulers[loop] = _ReadScheduler()
    start_s = worked_s = 0.0
    is_long = False
    idleness = None if activity is None else Idleness(activity)
    try:
        if scheduler.is_spent:
            await scheduler.wait()
        start_s = perf_counter()
        while True:
            next(work)
            spent_s = perf_counter() - start_s
            if spent_s >= QUANTUM_SECONDS:
                start_s = 0.0
                scheduler.spend(spent_s)
                worked_s += spent_s
                if worked_s < LONG_READ_SECONDS or (idleness and idleness.is_idle(perf_counter())):
                    await scheduler.wait()
                else:
                    scheduler.long_reads += not is_long
                    is_long = True
                    await scheduler.throttle(spent_s)
                start_s = perf_counter()
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        scheduler.long_reads -= is_long
        if start_s:
            scheduler.spend(perf_counter() - start_s)
        work.close()  # on cancellation, release the iterators now instead of at garbage collection
