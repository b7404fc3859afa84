"""A worker's real environment: the wall clock, threads and other services.

Step functions may block, so they run in a thread pool with limited concurrency. A step may itself wait for
other steps, by running a child workflow or calling a service that does. To keep the pool from deadlocking, a
waiting step gives up its slot.
"""

import asyncio
import inspect
import queue
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from typing import Any, Final

from ..._protocol.signing import Keys
from ...cancellation import shield
from ...contexts import adopt_context
from ...databases import scopes
from ...databases.scopes import close_connections, current_application
from ...http import Reply
from ...nodes import Nodes
from ..execution.attempts import Attempts
from ..execution.state import CALLER
from ..signals import Gone

CONCURRENT_STEPS_MAX: Final = 32
"""The limit on concurrent steps. Most need a database connection, and databases limit connections."""
SLOT_TIMEOUT_S: Final = 5.0
"""A step that takes longer is assumed to be waiting, and gives up its slot."""
IDLE_TIMEOUT_S: Final = 10.0
"""How long an idle thread lives."""

REMEMBERED_WORKFLOWS_MAX: Final = 10_000
"""The limit on workflows whose application is remembered. This matters only with several applications."""


class RealEnvironment:
    """The `Environment` of a worker on this process's event loop."""

    def __init__(self, nodes: Nodes, keys: Keys = ()) -> None:
        self._nodes = nodes
        self._keys = keys
        self.threads = StepThreads()

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def call(self, function: Callable[[], Any]) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function()
        result = await self.threads.call(function)
        if not inspect.isawaitable(result):
            return result
        task = asyncio.current_task()
        if task is not None and task.cancelling() and inspect.iscoroutine(result):
            result.close()
            raise asyncio.CancelledError
        return await result

    async def listen[Result](self, thread: Future[Result]) -> Result:
        """Wait for the thread's message. The shield keeps its future open if this task is cancelled."""
        return await shield(asyncio.wrap_future(thread))

    async def post(
        self, url: str, params: Mapping[str, str], payload: str, timeout_s: float, headers: Mapping[str, str]
    ) -> Reply:
        return await self._nodes.call(url, params, payload, timeout_s, self._keys, headers)

    def stop_steps(self) -> None:
        self.threads.close()

    async def close(self) -> None:
        await self._nodes.close()


class StepThreads:
    """Runs the blocking step functions of one worker."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(CONCURRENT_STEPS_MAX)
        self._is_closed = False
        self._idle: list[queue.SimpleQueue[_Job]] = []
        """The queues of idle threads. Threads are reused because Django, for example, keeps a connection per
        thread."""

    def close(self) -> None:
        """Prevent any further functions from starting."""
        self._is_closed = True
        self._slots.release()  # wakes the waiters one by one

    async def call[Result](self, function: Callable[[], Result]) -> Result:
        """Run a function in a thread, and return its result. Raises Gone if the pool closes before it starts.

        A cancellation waits for the function and returns its result: a thread cannot be interrupted, and a
        compensation must not overtake it. A second cancellation abandons it.
        """
        with _pause_step_timeout() if self._slots.locked() else nullcontext():
            await self._slots.acquire()
        if self._is_closed:
            self._slots.release()
            raise Gone
        step = _Step(self._slots.release)
        slot_timer = asyncio.get_running_loop().call_later(SLOT_TIMEOUT_S, step.release_slot)
        try:
            outcome = asyncio.wrap_future(self._submit(step, function))
            try:
                return await shield(outcome)
            except asyncio.CancelledError:
                step.cancel()
                await asyncio.wait([outcome])
                return outcome.result()
            finally:
                outcome.cancel()  # this loop may be closed before the function ends
        finally:
            slot_timer.cancel()
            step.release_slot()

    def _submit[Result](self, step: _Step, function: Callable[[], Result]) -> Future[Result]:
        outcome: Future[Result] = Future()
        outcome.set_running_or_notify_cancel()
        context = copy_context()

        def run(thread: _StepThread) -> None:
            thread.step = step
            try:
                outcome.set_result(context.run(_call, function))
            except BaseException as error:
                if not isinstance(error, Exception) or isinstance(error, StopIteration | CancelledError):
                    # This error would terminate the event loop or one of its coroutines.
                    error = RuntimeError(f"a step raised {type(error).__name__}: {error}")
                outcome.set_exception(error)

        try:
            jobs = self._idle.pop()
        except IndexError:
            jobs = queue.SimpleQueue()
            # The program may exit while steps are running. The next worker retries them.
            _StepThread(jobs, self._idle).start()
        jobs.put(run)
        return outcome


type _Job = Callable[[_StepThread], None]


class _StepThread(threading.Thread):
    """A thread that runs the jobs in its queue. Between jobs, that queue is in the list `idle`."""

    def __init__(self, jobs: queue.SimpleQueue[_Job], idle: list[queue.SimpleQueue[_Job]]) -> None:
        super().__init__(daemon=True, name="step")
        self._jobs, self._idle = jobs, idle
        self.step: _Step | None = None
        """The current step. All greenlets would share a `threading.local` from before gevent's patch."""

    def run(self) -> None:
        while True:
            try:
                self._jobs.get(timeout=IDLE_TIMEOUT_S)(self)
                self._idle.append(self._jobs)
            except queue.Empty:
                try:
                    self._idle.remove(self._jobs)
                except ValueError:  # a caller has just taken this thread
                    continue
                close_connections()
                return


def _call[Result](function: Callable[[], Result]) -> Result:
    adopt_context()
    with request_scope():
        return function()


def _pause_step_timeout() -> AbstractContextManager[None]:
    caller = CALLER.get()
    return caller.timeout.suspended() if isinstance(caller, Attempts) and caller.timeout else nullcontext()


class _Step:
    """A step running in a thread, with its slot and the futures that it is blocked on."""

    def __init__(self, release_slot: Callable[[], None]) -> None:
        self._release_slot = release_slot
        self._loop = asyncio.get_running_loop()
        self._awaited: set[Future[Any]] = set()
        self._is_cancelled = False

    def release_slot(self) -> None:
        release, self._release_slot = self._release_slot, lambda: None
        release()

    def track_wait(self, future: Future[Any]) -> None:
        self._loop.call_soon_threadsafe(self.release_slot)
        self._awaited.add(future)
        future.add_done_callback(self._awaited.discard)
        if self._is_cancelled:
            future.cancel()

    def cancel(self) -> None:
        self._is_cancelled = True
        for future in tuple(self._awaited):
            future.cancel()


def bind_to_current_step[Result](future: Future[Result]) -> Future[Result]:
    """Return `future`, and tie it to the step that runs in this thread, if any.

    The step gives up its slot, and cancelling the step cancels the future.
    """
    thread = threading.current_thread()
    if isinstance(thread, _StepThread) and thread.step is not None:
        thread.step.track_wait(future)
    return future


class Applications:
    """Records which Flask application started each workflow, without retaining the request."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # never held while another greenlet runs
        self._by_gid: OrderedDict[str, Any] = OrderedDict()
        self._first: Any = None
        self._has_several = False

    def note(self, gid: str = "") -> None:
        """Record the current application, if any, as the starter of the workflow `gid`."""
        if (application := current_application()) is None:
            return
        with self._lock:
            if self._first is None:
                self._first = application
            self._has_several |= application is not self._first
            self._by_gid[gid] = application
            if len(self._by_gid) > REMEMBERED_WORKFLOWS_MAX:
                self._by_gid.popitem(last=False)

    def of(self, gid: str) -> Any:
        """Return a workflow's application. If it started elsewhere, return the sole application or None."""
        return self._by_gid.get(gid, None if self._has_several else self._first)


APPLICATIONS: Final[ContextVar[Applications | None]] = ContextVar("applications", default=None)
"""The current worker's applications, or None if it uses the application context in which it was opened."""


def request_scope() -> AbstractContextManager[None]:
    """Run a block with usable Django connections, in a new context of the workflow's application."""
    applications, caller = APPLICATIONS.get(), CALLER.get()
    if applications is None or caller is None:
        return scopes.request_scope()
    return scopes.request_scope(applications.of(caller.execution.gid))
