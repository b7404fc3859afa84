# Threads for the functions of steps, which may block.
#
# Only some of them run at once. But any may wait for others: it runs a workflow, or calls a service that
# does. So one that waits lets the next one begin, and no number of them can block each other.

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextvars import copy_context
from queue import Empty, SimpleQueue
from threading import Thread, local
from typing import Any, Final, TypeVar

from .execution import Gone

Result = TypeVar("Result")

AT_ONCE_MAX: Final = 32
"""Most steps need a connection to a database, which has a limit of these."""
STEP_S: Final = 5.0
"""A step that takes longer waits for something, and does not count any more."""
IDLE_S: Final = 10.0
"""Then a thread without work ends."""


class StepThreads:
    def __init__(self) -> None:
        self._places = asyncio.Semaphore(AT_ONCE_MAX)
        self._is_closed = False
        self._idle: list[SimpleQueue[Callable[[], None]]] = []
        """Where threads without work wait for some. Databases such as Django's keep a connection in each."""

    def close(self) -> None:
        # Begin no further function.
        self._is_closed = True
        self._places.release()  # to those who wait for a place, one after the other

    async def call(self, function: Callable[[], Result]) -> Result:
        # Return the result of a function. If this is cancelled, the function ends first: nobody can stop it,
        # and what undoes it must not come before. A second cancelling leaves it alone. Raises Gone if this is
        # closed before the function begins.
        await self._places.acquire()
        if self._is_closed:
            self._places.release()
            raise Gone
        step = _Step(self._places.release)
        too_long = asyncio.get_running_loop().call_later(STEP_S, step.leave_place)
        try:
            ended = asyncio.wrap_future(self._begin(step, function))
            try:
                return await asyncio.shield(ended)
            except asyncio.CancelledError:
                step.cancel()
                await asyncio.wait([ended])
                raise
            finally:
                ended.cancel()  # this loop may be closed before the function ends
        finally:
            too_long.cancel()
            step.leave_place()

    def _begin(self, step: _Step, function: Callable[[], Result]) -> Future[Result]:
        ended: Future[Result] = Future()
        ended.set_running_or_notify_cancel()
        context = copy_context()

        def run() -> None:
            _HERE.step = step
            try:
                ended.set_result(context.run(function))
            except BaseException as error:
                if not isinstance(error, Exception) or isinstance(error, StopIteration | CancelledError):
                    # It would end the event loop, or a coroutine there.
                    error = RuntimeError(f"a step has raised {type(error).__name__}: {error}")
                ended.set_exception(error)

        try:
            work = self._idle.pop()
        except IndexError:
            work = SimpleQueue()
            # A program may end while steps run. The next start repeats them.
            Thread(target=self._work, args=[work], daemon=True, name="step").start()
        work.put(run)
        return ended

    def _work(self, work: SimpleQueue[Callable[[], None]]) -> None:
        while True:
            try:
                work.get(timeout=IDLE_S)()
                self._idle.append(work)
            except Empty:
                try:
                    self._idle.remove(work)
                except ValueError:  # there is some just now
                    continue
                return


class _Step:
    # A step whose function runs in a thread.

    def __init__(self, leave_place: Callable[[], None]) -> None:
        self._leave_place = leave_place
        self._loop = asyncio.get_running_loop()
        self._awaited: set[Future[Any]] = set()
        self._is_cancelled = False

    def leave_place(self) -> None:
        leave, self._leave_place = self._leave_place, lambda: None
        leave()

    def waits_for(self, future: Future[Any]) -> None:
        self._loop.call_soon_threadsafe(self.leave_place)
        self._awaited.add(future)
        future.add_done_callback(self._awaited.discard)
        if self._is_cancelled:
            future.cancel()

    def cancel(self) -> None:
        self._is_cancelled = True
        for future in tuple(self._awaited):
            future.cancel()


class _Here(local):
    step: _Step | None = None


_HERE: Final = _Here()


def may_wait_for(future: Future[Result]) -> Future[Result]:
    # Return a future for which the function of a step may wait in this thread. If the step is cancelled, so
    # is the future.
    if _HERE.step is not None:
        _HERE.step.waits_for(future)
    return future
