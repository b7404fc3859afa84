"""The thread pool for step functions, which may block.

Only a limited number run concurrently. But a step may wait for other steps, by running a child workflow or
calling a service that does. So a waiting step gives up its slot, and the pool cannot deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from queue import Empty, SimpleQueue
from threading import Thread, local
from typing import Any, Final, TypeVar

from ..execution.attempts import Attempts
from ..execution.state import CALLER
from ..signals import Gone
from .frameworks import close_connections, like_a_request

Result = TypeVar("Result")

AT_ONCE_MAX: Final = 32
"""Concurrent steps. Most need a database connection, and databases limit those."""
STEP_S: Final = 5.0
"""A step that takes longer is assumed to be waiting, and gives up its slot."""
IDLE_S: Final = 10.0
"""How long an idle thread lives."""


class StepThreads:
    """Runs the blocking step functions of one worker."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(AT_ONCE_MAX)
        self._is_closed = False
        self._idle: list[SimpleQueue[Callable[[], None]]] = []
        """The queues of idle threads. Threads are reused because Django, for one, keeps a connection in
        each."""

    def close(self) -> None:
        """Start no further function."""
        self._is_closed = True
        self._slots.release()  # wakes the waiters, one after the other

    async def call(self, function: Callable[[], Result]) -> Result:
        """Run a function in a thread, and return its result. Raises Gone if the pool closes before it starts.

        A cancellation waits for the function and returns its result: a thread cannot be interrupted, and a
        compensation must not overtake it. A second cancellation abandons it.
        """
        with _untimed() if self._slots.locked() else nullcontext():
            await self._slots.acquire()
        if self._is_closed:
            self._slots.release()
            raise Gone
        step = _Step(self._slots.release)
        too_long = asyncio.get_running_loop().call_later(STEP_S, step.release_slot)
        try:
            ended = asyncio.wrap_future(self._begin(step, function))
            try:
                return await asyncio.shield(ended)
            except asyncio.CancelledError:
                step.cancel()
                await asyncio.wait([ended])
                return ended.result()
            finally:
                ended.cancel()  # this loop may be closed before the function ends
        finally:
            too_long.cancel()
            step.release_slot()

    def _begin(self, step: _Step, function: Callable[[], Result]) -> Future[Result]:
        ended: Future[Result] = Future()
        ended.set_running_or_notify_cancel()
        context = copy_context()

        def run() -> None:
            _HERE.step = step
            try:
                ended.set_result(context.run(_call, function))
            except BaseException as error:
                if not isinstance(error, Exception) or isinstance(error, StopIteration | CancelledError):
                    # It would end the event loop, or a coroutine there.
                    error = RuntimeError(f"a step has raised {type(error).__name__}: {error}")
                ended.set_exception(error)

        try:
            work = self._idle.pop()
        except IndexError:
            work = SimpleQueue()
            # A program may end while steps run. The next worker retries them.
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
                except ValueError:  # a caller has just taken this thread
                    continue
                close_connections()
                return


def _call(function: Callable[[], Result]) -> Result:
    with like_a_request():
        return function()


def _untimed() -> AbstractContextManager[None]:
    """Keep the wait for a thread from counting against the timeout of a step."""
    caller = CALLER.get()
    return caller.timeout.suspended() if isinstance(caller, Attempts) and caller.timeout else nullcontext()


class _Step:
    """A step whose function runs in a thread."""

    def __init__(self, release_slot: Callable[[], None]) -> None:
        self._release_slot = release_slot
        self._loop = asyncio.get_running_loop()
        self._awaited: set[Future[Any]] = set()
        self._is_cancelled = False

    def release_slot(self) -> None:
        leave, self._release_slot = self._release_slot, lambda: None
        leave()

    def waits_for(self, future: Future[Any]) -> None:
        self._loop.call_soon_threadsafe(self.release_slot)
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
    """Return `future`, and tie it to the step that runs in this thread, if any.

    That step gives up its slot, and cancelling it cancels the future.
    """
    if _HERE.step is not None:
        _HERE.step.waits_for(future)
    return future
