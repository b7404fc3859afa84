"""The event loop thread on which a `SyncClient` runs its `Client`."""

import asyncio
import os
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, wait
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

from quorumlog.loops import start_loop

try:
    from uvloop import new_event_loop as _new_fast_loop
except ImportError:
    from asyncio import new_event_loop as _new_fast_loop  # type: ignore[assignment]


class Closed(RuntimeError):
    def __init__(self) -> None:
        super().__init__("the client is closed")


def _new_loop() -> asyncio.AbstractEventLoop:
    """Create the thread's event loop. Use uvloop if installed and safe: it saves a third of a call's CPU.

    If a standard stream is closed, the loop would reuse its descriptor, and libuv aborts the process rather
    than close it.
    """
    with suppress(OSError):
        for standard_stream in range(3):
            os.fstat(standard_stream)
        return _new_fast_loop()
    return asyncio.new_event_loop()


class LoopThread:
    """A thread that runs an event loop and keeps a client open on it."""

    def __init__(self, client: AbstractAsyncContextManager[object]) -> None:
        self._client = client
        self._started: Future[None] = Future()
        self._coroutines: weakref.WeakSet[Coroutine[Any, Any, Any]] = weakref.WeakSet()
        self.is_stopping = False
        """Whether `stop` was called."""
        self._lock = threading.RLock()
        """Prevents submitting work after the event loop stops, when it would never complete."""
        self._is_interpreter_exiting = False
        self._stop_requested = asyncio.Event()
        self._loop, self._thread = start_loop(
            "quorumlog client", self._main, new_loop=_new_loop, halts_on_fork=True
        )
        self._started.result()

    async def _main(self) -> None:
        try:
            await self._serve()
        except Exception as error:
            if self._started.done():
                raise
            self._started.set_exception(error)

    async def _serve(self) -> None:
        async with self._client:
            self._started.set_result(None)
            await self._stop_requested.wait()
            await asyncio.sleep(0)  # let work submitted by other threads become tasks
            tasks = [task for task in asyncio.all_tasks() if task.get_coro() in self._coroutines]
            for work in tasks:
                work.cancel()
            if tasks:
                await asyncio.wait(tasks)  # lock waiters leave their queues

    @property
    def is_alive(self) -> bool:
        """False after `stop`, and in a forked process, which has no copy of the thread."""
        return self._thread.is_alive()

    def begin[Result](self, work: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Schedule `work` on the event loop. Raises Closed."""
        with self._lock:
            if not self.is_stopping:
                self._coroutines.add(work)
                return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        self._block_if_exiting()
        raise Closed

    def run[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` and return its result. Cancel it if this thread is interrupted, e.g. by Ctrl-C."""
        future = self.begin(work)
        try:
            return self.wait_for_result(future)
        except BaseException:
            future.cancel()
            raise

    def wait_for_result[Result](self, future: Future[Result]) -> Result:
        """Wait for a future returned by `begin`."""
        try:
            return future.result()
        except CancelledError:
            self._block_if_exiting()
            raise

    def _block_if_exiting(self) -> None:
        """Block forever if the interpreter is exiting. The caller is then a daemon thread, which would only
        print an error."""
        if self._is_interpreter_exiting:
            threading.Event().wait()

    def set_event(self, event: asyncio.Event) -> None:
        """Set an asyncio event from another thread."""
        with suppress(RuntimeError):  # the loop is closed, so there are no waiters
            self._loop.call_soon_threadsafe(event.set)

    def stop(self, *, is_exiting: bool = False) -> None:
        """Cancel all calls and stop the thread."""
        if self.is_alive:
            self._is_interpreter_exiting = is_exiting
            with self._lock:
                self.is_stopping = True
            self._loop.call_soon_threadsafe(self._stop_requested.set)
            if self._thread is not threading.current_thread():  # a finalizer may call this on that thread
                self._thread.join()


class BlockingContext[Item]:
    """An adapter that lets a blocking thread use an async context manager on the client's event loop."""

    def __init__(
        self,
        thread: LoopThread,
        context: AbstractAsyncContextManager[Item],
        abandon: Callable[[], None] = lambda: None,
    ) -> None:
        """Wrap `context`. `abandon` is called if the client closes while the blocking code is running."""
        self._thread = thread
        self._context = context
        self._abandon = abandon
        self._entered: Future[Item] = Future()
        self._exit_requested = asyncio.Event()
        self.cancelled = threading.Event()
        """Set when the context is cancelled, to signal the blocking code to stop."""

    def enter(self) -> Item:
        self._running = self._thread.begin(self._run())
        try:
            either: list[Future[Any]] = [self._running, self._entered]
            wait(either, return_when=FIRST_COMPLETED)
            if not self._entered.done():
                self._thread.wait_for_result(self._running)
            return self._entered.result()
        except BaseException:
            if self._thread.is_alive:
                self._thread.set_event(self._exit_requested)  # in case it has just been entered
                self._running.cancel()
            raise

    def leave(self) -> None:
        """Leave the context. Raises whatever its `__aexit__` raises."""
        if self._thread.is_alive:
            self._thread.set_event(self._exit_requested)
            self._thread.wait_for_result(self._running)

    async def _run(self) -> None:
        async with self._context as entered:
            self._entered.set_result(entered)
            try:
                await self._exit_requested.wait()
            except asyncio.CancelledError:
                self.cancelled.set()
                try:
                    if not self._thread.is_stopping:
                        await self._exit_requested.wait()  # the other thread is still inside
                finally:
                    if not self._exit_requested.is_set():
                        self._abandon()
                raise
