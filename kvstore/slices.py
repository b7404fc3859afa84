"""Cooperative time slicing of long work on the event loop.

No turn of the loop may take over 20 ms, since it also sends heartbeats. So work that walks over many keys is
a generator that yields None (a *yield point*) after about `SLICE_BYTES` of work. The same generator serves
two callers: `run_sliced` drives a read and lets the loop run in between; `run_at_once` drives what must not
be interrupted.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Generator
from time import perf_counter
from typing import TypeAlias, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")

Sliced: TypeAlias = Generator[None, None, T]
"""Work that yields at every point where it may pause, and returns a T."""

SLICE_BYTES = 128 * 1024
"""Bytes of records handled between two yields, with `RECORD_COST_BYTES` added for each record: 300 to 1,000
records of the usual size, well under a millisecond."""

RECORD_COST_BYTES = 128

TURN_SECONDS = 0.002
"""How long a sliced read keeps the loop before it lets others run."""

SHORT_SECONDS = 0.02
"""A read that has worked for longer is a long one. Between its turns the loop is left alone for as long as
they took, so all long reads together take half of the time. Other requests need ten or more rounds of the
loop, and a turn of a read in each round would delay them by as many turns: a put took 30 ms longer while a
hash ran."""

ROUND_SECONDS = 0.008
"""About how long all reads together may keep one round of the loop. One turn for each read would be too much:
a single confirmation releases up to a thousand scans, which would delay heartbeats for two seconds."""


BACKGROUND_SHARE = 0.05
"""Share of the loop's time for work that nobody waits for."""


class _Turns:
    """Shares the rounds of one loop among its reads. A read that finds the round spent waits in a queue, and
    each later round lets one go. Small reads pass by while there is time."""

    __slots__ = ("__weakref__", "_is_due", "_spent_s", "_waiting", "long_reads")

    def __init__(self) -> None:
        self.long_reads = 0
        self._spent_s = 0.0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_due = False

    @property
    def is_spent(self) -> bool:
        return self._spent_s >= ROUND_SECONDS

    def spend(self, seconds: float) -> None:
        self._spent_s += seconds
        self._wake()

    async def wait(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        self._wake()
        await future

    async def rest(self, turn_s: float) -> None:
        """Wait after a turn of a long read."""
        await asyncio.sleep(turn_s * (2 * self.long_reads - 1))
        if self.is_spent:
            await self.wait()

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._next_round)

    def _next_round(self) -> None:
        self._spent_s = 0.0
        self._is_due = False
        while self._waiting:
            future = self._waiting.popleft()
            if not future.done():  # otherwise its caller went away
                future.set_result(None)
                self._wake()
                return


_turns: WeakKeyDictionary[asyncio.AbstractEventLoop, _Turns] = WeakKeyDictionary()


def run_at_once(work: Sliced[T]) -> T:
    """Run `work` to completion without yielding to the event loop."""
    while True:
        try:
            next(work)
        except StopIteration as stop:
            result: T = stop.value
            return result


async def run_in_background(work: Sliced[T]) -> T:
    """Run `work` in a small share of the loop's time."""
    try:
        while True:
            began = perf_counter()
            while (spent_s := perf_counter() - began) < TURN_SECONDS:
                next(work)
            await asyncio.sleep(spent_s / BACKGROUND_SHARE)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        work.close()


async def run_sliced(work: Sliced[T]) -> T:
    """Run `work` and let the event loop turn about every `TURN_SECONDS`, however many do so at once. If it
    takes long, leave the loop alone half of the time."""
    loop = asyncio.get_running_loop()
    turns = _turns.get(loop)
    if turns is None:
        turns = _turns[loop] = _Turns()
    began = worked_s = 0.0
    is_long = False
    try:
        if turns.is_spent:
            await turns.wait()
        began = perf_counter()
        while True:
            next(work)
            spent_s = perf_counter() - began
            if spent_s >= TURN_SECONDS:
                began = 0.0
                turns.spend(spent_s)
                worked_s += spent_s
                if worked_s < SHORT_SECONDS:
                    await turns.wait()
                else:
                    turns.long_reads += not is_long
                    is_long = True
                    await turns.rest(spent_s)
                began = perf_counter()
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        turns.long_reads -= is_long
        if began:
            turns.spend(perf_counter() - began)
        work.close()  # if the caller went away: release the iterators now, not at some garbage collection
