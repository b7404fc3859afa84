"""An event loop that skips idle time, but not while the code under test waits for a socket or a thread.

When all tasks are waiting, the clock either jumps to the next timer or runs in real time, depending on which
futures the running *calls* (steps, `fresh` and `check`) are awaiting:

    created by                                 the clock
    -----------------------------------------  ----------------------------------------------------------
    asyncio.sleep, asyncio.wait, the engine    jumps
    an asyncio lock, event or queue            runs if a socket is open, since some drivers wait this way
    any other code, such as a driver           runs if a socket is open or there is another thread

As a result, sleeps take no real time, and query timeouts do not expire early.

`borrow_test_loop` temporarily converts the event loop of an `async def` test into such a loop, because the
test's pools and engines are bound to its loop. The test's own task is paused in the meantime. Its other tasks
keep running, and their timers keep their remaining time when the clock jumps.
"""

import asyncio
import atexit
import heapq
import os
import selectors
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import patch
from weakref import WeakSet

from ..workflows.signals import Gone

type Ready = list[tuple[selectors.SelectorKey, int]]

ITERATIONS_MAX: Final = 100_000
"""The limit on loop iterations without progress. It allows a step to poll every second for a day."""
IO_WAIT_S_MAX: Final = 30.0
"""The limit on real time spent waiting for I/O without progress."""
CANCEL_S_MAX: Final = 5.0
"""How long cancelled tasks have to roll back and close their connections."""

_ENGINE: Final = ("quorumlog.workflows.", "quorumlog.testing.")
_NEVER_IO: Final = ("asyncio.tasks", "asyncio.taskgroups", "quorumlog.cancellation", *_ENGINE)
_PRIMITIVES: Final = ("asyncio.locks", "asyncio.queues")

_RUN_STATE: Final = ("_thread_id", "_stopping", "_old_agen_hooks")
"""The attributes that `run_forever` resets when it returns."""


class WaitsForever(RuntimeError):
    """The code under test makes no progress."""


class Call:
    """A call into the code under test, together with the tasks and timers that it creates.

    If `is_background` is true, work that the call leaves running is never cancelled and never delays a clock
    jump. If `outlives_crashes` is true, the tasks that the library creates for it survive simulated crashes.
    """

    def __init__(self, name: str, *, is_background: bool = False, outlives_crashes: bool = False) -> None:
        self.name = name
        self.is_background = is_background
        self.outlives_crashes = outlives_crashes
        self.task: Any = None
        self.futures: dict[Any, str] = {}
        """The pending futures that may represent I/O, each mapped to the module that created it."""

    def bind_context(self, context: Context) -> Context:
        """Return a copy of `context` in which new tasks and timers belong to this call."""
        context = context.copy()
        context.run(_CALL.set, self)
        return context


_CALL: Final[ContextVar[Call | None]] = ContextVar("call", default=None)


class IoLoop(asyncio.SelectorEventLoop):
    """An event loop with virtual time and real I/O. Drive it with `run`."""

    _scheduled: list[Any]
    """The base class's heap of timers. asyncio has no public way to inspect or move them."""

    _selector: Any

    def __init__(self) -> None:
        super().__init__()
        self.begin(0.0)

    def begin(self, now_s: float) -> None:
        """Switch to virtual time, starting at `now_s`, and intercept the selector's waits."""
        self.on_idle: Callable[[], bool] = lambda: False
        """Called before the clock jumps. Returning True means that it scheduled work, and skips the jump."""
        self._now_s = now_s
        self._calls: dict[Call, None] = {}
        self._call_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._surviving_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._blocking: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self._selector.select = partial(self._wait, self._selector.select)
        # A float keeps this precision for a century. With a finer resolution, a due timer might never fire.
        self._clock_resolution = 1e-6
        self.note_progress()

    # --- running --------------------------------------------------------------------------------------------

    def run[Result](self, main: Awaitable[Result]) -> Result:
        """Return the result of `main`, or raise WaitsForever. Blocking functions may call this too."""
        task = asyncio.ensure_future(main, loop=self)
        is_waiting = True
        task.add_done_callback(lambda _: self.stop() if is_waiting else None)
        self.note_progress()
        try:
            while self._blocking or not task.done():
                if self._blocking:
                    self._call_blocking(*self._blocking.popleft())
                else:
                    self.run_forever()
        finally:
            is_waiting = False
            task.cancel()
        return task.result()

    def run_in_executor[*Arguments, Result](
        self, executor: Any, func: Callable[[*Arguments], Result], *args: *Arguments
    ) -> asyncio.Future[Result]:
        """Call `func` in this thread while the loop is stopped, so that runs are deterministic."""
        result = asyncio.Future[Result](loop=self)
        self._blocking.append((partial(func, *args), result))
        self.stop()
        return result

    def _call_blocking(self, function: Callable[[], Any], result: asyncio.Future[Any]) -> None:
        try:
            value = function()
        except BaseException as error:
            if isinstance(error, WaitsForever) or not isinstance(error, Exception | Gone):
                result.cancel()
                raise
            if not result.done():
                result.set_exception(RuntimeError(repr(error)) if isinstance(error, StopIteration) else error)
        else:
            if not result.done():
                result.set_result(value)
            elif asyncio.iscoroutine(value):
                value.close()

    @contextmanager
    def calling(self, activity: str | Call) -> Iterator[None]:
        """Allow the block to await real I/O. A string describes the activity in error messages."""
        call = Call(activity) if isinstance(activity, str) else activity
        call.task = call.task or asyncio.current_task()
        self._calls[call] = None
        token = _CALL.set(call)
        try:
            yield
        finally:
            del self._calls[call]
            with suppress(ValueError):  # the garbage collector may run this in a different context
                _CALL.reset(token)

    def create_future(self) -> asyncio.Future[Any]:
        """Create a future with `new_future`. Drivers may call this even after a borrowed loop is restored."""
        return new_future(self, sys._getframe(1).f_globals.get("__name__", ""))

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        context: Context | None = options.get("context")
        call = _CALL.get() if context is None else context.get(_CALL)
        if call is not None:
            self._call_tasks.add(task)
        if (call and call.outlives_crashes) or asyncio.current_task(self) in self._surviving_tasks:
            self._surviving_tasks.add(task)
        return task

    async def cancel_tasks(self) -> None:
        """Cancel and await all other tasks, except connection pool tasks.

        A task is assumed to belong to a pool if it outlived the call that created it and is not sleeping.
        """
        for timer in self._scheduled:
            if _is_sleep(timer) and self._is_orphaned(timer) and not _is_background(timer):
                timer._args[0].cancel()
        if tasks := asyncio.all_tasks(self) - {
            *self._call_tasks,
            *self._surviving_tasks,
            asyncio.current_task(),
        }:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=CANCEL_S_MAX)

    def shut_down(self) -> None:
        self._call_tasks.clear()
        self._surviving_tasks.clear()
        with suppress(WaitsForever):
            self.run(self.cancel_tasks())
        self.close()

    # --- time -----------------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._now_s

    def set_time(self, now_s: float) -> None:
        """Set the clock. Pending timers keep their remaining time."""
        self._postpone(self._scheduled, now_s - self._now_s)
        self._now_s = now_s

    def note_progress(self) -> None:
        self._iterations, self._waited_s = 0, 0.0

    def _wait(self, select: Callable[[float], Ready], timeout: float | None) -> Ready:
        """Replace `select`: wait until a file is ready or the next timer is due, in `timeout` seconds."""
        self._iterations += 1
        if self._iterations > ITERATIONS_MAX:
            raise WaitsForever("it keeps polling for something that never happens")
        ready = select(0)
        if ready or timeout == 0:
            return ready
        waiting = next(filter(self._may_wait_for_io, self._calls), None)
        if waiting is None:
            ready = select(0)  # a thread may have delivered its result and exited since the first poll
            if not (ready or self.on_idle()):
                self._jump()
            return ready
        remaining_s = IO_WAIT_S_MAX - self._waited_s
        if remaining_s <= 0:
            raise WaitsForever(
                f"{waiting.name} has waited for {IO_WAIT_S_MAX:g} seconds of real time. Look for a lock"
                " that is never released, a server that does not respond, or an event that is never set"
            )
        began_s = time.monotonic()
        ready = select(min(remaining_s, timeout or remaining_s))
        waited_s = time.monotonic() - began_s
        self._waited_s += waited_s
        self._now_s += waited_s
        return ready

    def _may_wait_for_io(self, call: Call) -> bool:
        call.futures = {future: creator for future, creator in call.futures.items() if not future.done()}
        awaited = [creator for future, creator in call.futures.items() if future._callbacks]
        has_sockets = len(self._selector.get_map()) > 1  # the loop has one of its own
        if any(creator not in _PRIMITIVES for creator in awaited):
            return has_sockets or threading.active_count() > 1
        # If the call itself is sleeping, the waiters are the idle tasks of a pool that it opened.
        sleeps = (timer._args[0] for timer in self._scheduled if _is_sleep(timer))
        return bool(awaited) and has_sockets and call.task._fut_waiter not in sleeps

    def _jump(self) -> None:
        """Advance to the next timer.

        Timers that have outlived their call, such as a pool's housekeeping timers, are postponed instead.
        Otherwise they would fire thousands of times during a long sleep.
        """
        timers = [timer for timer in self._scheduled if not timer.cancelled()]
        if not timers:
            names = "".join(f"; {call.name} has not returned" for call in self._calls)
            raise WaitsForever(f"deadlock: all tasks are waiting, and no timer is set{names}")
        others = [timer.when() for timer in timers if not self._is_housekeeping(timer)]
        jump_s = max(0.0, min(others or [timer.when() for timer in timers]) - self._now_s)
        if others:
            self._postpone([*filter(self._is_housekeeping, timers)], jump_s)
        self._now_s += jump_s

    def _postpone(self, timers: list[Any], seconds: float) -> None:
        for timer in timers:
            timer._when += seconds
        heapq.heapify(self._scheduled)

    def _is_housekeeping(self, timer: Any) -> bool:
        is_engine = (getattr(timer._callback, "__module__", None) or "").startswith(_ENGINE)
        return self._is_orphaned(timer) and (_is_background(timer) or not (is_engine or _is_sleep(timer)))

    def _is_orphaned(self, timer: Any) -> bool:
        call = timer._context.get(_CALL)
        return call is not None and call not in self._calls


def new_future(loop: asyncio.AbstractEventLoop, creator: str = "") -> asyncio.Future[Any]:
    """Create a future on behalf of the module `creator`. Track it if it may represent the call's I/O."""
    future, call = asyncio.Future[Any](loop=loop), _CALL.get()
    if call and isinstance(loop, IoLoop) and call in loop._calls and not creator.startswith(_NEVER_IO):
        call.futures[future] = creator
    return future


def _is_background(timer: Any) -> bool:
    call = timer._context.get(_CALL)
    return call is not None and call.is_background


def _is_sleep(timer: Any) -> bool:
    return getattr(timer._callback, "__name__", "") == "_set_result_unless_cancelled"


def shared_loop() -> IoLoop:
    """Return this thread's loop. It stays open, since a pool is bound to the loop that first uses it."""
    return _thread_loop(os.getpid(), threading.get_ident())


@cache
def _thread_loop(process: int, thread: int) -> IoLoop:
    loop = IoLoop()
    atexit.register(lambda: loop.shut_down() if os.getpid() == process else None)  # not in a forked child
    return loop


@contextmanager
def borrow_test_loop() -> Iterator[IoLoop]:
    """Yield the loop for a test's runs. Raises RuntimeError if the running loop cannot be borrowed."""
    loop: Any = asyncio._get_running_loop()
    if loop is None:
        yield shared_loop()
        return
    if type(loop) is not asyncio.SelectorEventLoop:
        raise RuntimeError(
            f"virtual time needs asyncio.SelectorEventLoop, not {type(loop).__name__}: use that loop for the"
            " test, or define the test with `def`"
        )
    # asyncpg connections cache the original `create_future`, which looks up `Future` in this module.
    futures = SimpleNamespace(**vars(asyncio.futures) | {"Future": new_future})
    with _paused(loop), _converted(loop), patch.object(asyncio.base_events, "futures", futures):
        yield cast(IoLoop, loop)


@contextmanager
def _paused(loop: Any) -> Iterator[None]:
    """Make a running loop look stopped, so that the block can run it."""
    task, ready = asyncio.current_task(), len(loop._ready)
    state = {name: value for name, value in vars(loop).items() if name in _RUN_STATE}
    if task is not None:
        asyncio.tasks._leave_task(loop, task)
    asyncio._set_running_loop(None)
    loop._thread_id = None
    try:
        yield
    finally:
        # The interrupted iteration already counted its callbacks, but the block consumed them.
        loop._ready.extend(asyncio.Handle(lambda: None, (), loop) for _ in range(ready))
        vars(loop).update(state)
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio.tasks._enter_task(loop, task)


@contextmanager
def _converted(loop: Any) -> Iterator[None]:
    """Change a stopped loop's class to `IoLoop`. Its existing work continues in the background."""
    background, tasks = Call("the test", is_background=True), asyncio.all_tasks(loop)
    attributes, resolution = {*vars(loop)}, loop._clock_resolution

    def call_at(*arguments: Any, context: Context | None = None) -> asyncio.TimerHandle:
        if asyncio.current_task(loop) in tasks:
            context = background.bind_context(copy_context() if context is None else context)
        return IoLoop.call_at(loop, *arguments, context=context)

    for timer in loop._scheduled:
        timer._context = background.bind_context(timer._context)
    loop.__class__ = IoLoop
    loop.begin(time.monotonic())
    loop.call_at = call_at
    loop._call_tasks |= tasks
    try:
        yield
    finally:
        loop.set_time(time.monotonic())
        del loop._selector.select
        for name in vars(loop).keys() - attributes:
            delattr(loop, name)
        loop.__class__, loop._clock_resolution = asyncio.SelectorEventLoop, resolution
