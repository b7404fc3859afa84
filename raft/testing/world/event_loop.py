"""An asyncio event loop and workers on a virtual clock, which run one process of a simulated node.

Callbacks run in rounds, as in asyncio's own loop: a round runs the callbacks that were ready when it started,
and any others wait for the next round. A round is one clock action. Its delay is random, so that inputs are
sometimes batched and sometimes not. Within a round, and among timers with the same deadline, callbacks run in
scheduling order. The loop therefore adds no nondeterminism.

A process can be killed (`kill`) between rounds or jobs, or during one. In the latter case the caller of
`kill` raises PowerCut, and the rest of that callback has no effect. The process's tasks stay suspended, so
that no `finally` block runs after its death; `release` frees them at the end of the run. A paused process
(SIGSTOP) runs its ready callbacks when it resumes.

Any error that reaches the loop's exception handler is raised from the current clock action, and fails the
run.
"""

import asyncio
import contextlib
import gc
from asyncio import events
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context
from math import ceil
from typing import Any
from weakref import WeakSet

from raft.runtime.native_worker import StagingWorker
from raft.runtime.worker import Done, Job, Worker
from raft.storage.disk import FileWrite
from raft.testing.checkers.invariants import Violation
from raft.testing.world.clock import TICK, Time, VirtualClock
from raft.testing.world.disk import PowerCut

TICK_S = 0.5
"""Seconds per tick, chosen so that the runtime's fixed timeouts are a few ticks long."""


@contextlib.contextmanager
def outside_of_current_task() -> Iterator[None]:
    """Let virtual loops run inside a task of a real loop. A thread has one current task across all loops."""
    loop = events._get_running_loop()
    task = asyncio.current_task(loop) if loop is not None else None
    with contextlib.ExitStack() as stack:
        if loop is not None and task is not None:
            asyncio._leave_task(loop, task)
            stack.callback(asyncio._enter_task, loop, task)
        yield


class VirtualLoop(asyncio.AbstractEventLoop):
    """The minimal event loop that asyncio's tasks, futures, timeouts and locks need.

    `round_delay` draws how long ready callbacks wait for their round. Each reading of the clock advances it
    by `clock_read_s`, so that work takes time. `died` is called after the callback or job during which the
    process was killed.
    """

    def __init__(
        self,
        clock: VirtualClock,
        *,
        round_delay: Callable[[], Time],
        clock_read_s: float = 0.0,
        died: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_dead = False
        self._clock = clock
        self._round_delay = round_delay
        self._clock_read_s = clock_read_s
        self._died = died
        self._now_s = 0.0
        self._speed = 1.0
        self._epoch: Time = 0
        self._epoch_s = 0.0
        self._ready: deque[asyncio.Handle] = deque()
        self._is_round_due = False
        self._is_held = False
        self._held: list[Callable[[], None]] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._futures: WeakSet[asyncio.Future[Any]] = WeakSet()
        self._finding: BaseException | None = None
        self.never_retrieved: list[str] = []
        """Errors that were never retrieved. They are reported during garbage collection."""

    def set_speed(self, speed: float) -> None:
        """Run the process's clock at `speed` times virtual time from now on."""
        if speed != self._speed:
            self._epoch_s = self._clock_s()
            self._epoch, self._speed = self._clock.now, speed

    def _clock_s(self) -> float:
        return self._epoch_s + (self._clock.now - self._epoch) * self._speed * TICK_S / TICK

    # The process

    def kill(self) -> None:
        """Kill the process, so that none of its code runs again."""
        self.is_dead = True
        self._ready.clear()
        self._held.clear()
        for task in self._tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]

    def hold(self) -> None:
        self._is_held = True

    def resume(self) -> None:
        """Resume the process, and run the actions that were held."""
        if not self._is_held:
            return
        self._is_held = False
        held, self._held = self._held, []
        for action in held:
            if not self.is_dead:
                action()
        self._schedule_round()

    def run_or_defer(self, action: Callable[[], None]) -> None:
        """Run `action` now, or on resume if the process is held. Drop it if the process is dead."""
        if self.is_dead:
            return
        if self._is_held:
            self._held.append(action)
        else:
            action()

    def finish_callback(self) -> None:
        """Finish a callback or a worker's job, and raise the first error that was recorded during it."""
        if self.is_dead:
            self._died()
        if self._finding is not None:
            raise self._finding

    def add_finding(self, error: BaseException) -> None:
        """Record an error that fails the run. Only the first error is kept."""
        if self._finding is None:
            self._finding = error

    def collect_garbage(self) -> None:
        """Update `never_retrieved`. Garbage collection is slow, so skip it unless it may find an error."""
        if any(future._log_traceback for future in self._futures):
            gc.collect()

    def release(self) -> None:
        """Release the tasks of a dead process. Whatever they still do has no effect."""
        running = events._get_running_loop()
        events._set_running_loop(self)
        try:
            for task in self._tasks:
                if not task.done() and (coroutine := task.get_coro()) is not None:
                    with contextlib.suppress(BaseException):
                        coroutine.close()
        finally:
            events._set_running_loop(running)
        self._tasks.clear()

    # asyncio.AbstractEventLoop

    def time(self) -> float:
        self._now_s = max(self._now_s, self._clock_s()) + self._clock_read_s
        return self._now_s

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self.is_dead:
            self._ready.append(handle)
            self._schedule_round()
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def post(self, callback: Callable[..., object], *args: Any) -> None:
        """Schedule a callback from outside the process, in one of its rounds."""
        self.call_soon(callback, *args)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if not self.is_dead:
            self._clock.call_later(self._delay_until(when), self._fire_timer, handle)
        return handle

    def _delay_until(self, when: float) -> Time:
        offset = ceil((when - self._epoch_s) * TICK / TICK_S / self._speed)
        return max(self._epoch + offset - self._clock.now, 0)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled timer is skipped when it expires."""

    def create_future(self) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.Future(loop=self)
        self._futures.add(future)
        return future

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        self._futures.add(task)
        task.add_done_callback(self._forget)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return events._get_running_loop() is self

    def is_closed(self) -> bool:
        return self.is_dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error: BaseException | None = context.get("exception")
        message: str = context.get("message", "")
        if self.is_dead or isinstance(error, PowerCut):
            return
        if "never retrieved" in message:
            self.never_retrieved.append(f"{message}: {error!r}")
        elif error is not None:
            self.add_finding(error)
        else:
            self.add_finding(Violation("no_error_of_the_loop", message))

    # Rounds

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)

    def _fire_timer(self, handle: asyncio.TimerHandle) -> None:
        if self.is_dead or handle.cancelled():
            return
        if self._delay_until(handle.when()):
            # The clock was slowed down in the meantime.
            self._clock.call_later(self._delay_until(handle.when()), self._fire_timer, handle)
        else:
            self._ready.append(handle)
            self._schedule_round()

    def _must_stop(self) -> bool:
        return self.is_dead or self._finding is not None

    def _schedule_round(self) -> None:
        if self._ready and not (self._is_round_due or self._is_held or self.is_dead):
            self._is_round_due = True
            self._clock.call_later(self._round_delay(), self._run_round)

    def _run_round(self) -> None:
        self._is_round_due = False
        if self._is_held or self.is_dead:
            return
        running = events._get_running_loop()
        events._set_running_loop(self)
        try:
            for _ in range(len(self._ready)):
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
                if self._must_stop():
                    break
        finally:
            events._set_running_loop(running)
        self.finish_callback()
        self._schedule_round()


class VirtualWorker:
    """A Worker without a thread. Each job runs instantaneously after one delay, and its completion reaches
    the loop after another. `delays` draws the time before and after a job."""

    def __init__(
        self, loop: VirtualLoop, clock: VirtualClock, delays: Callable[[], tuple[Time, Time]]
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._delays = delays
        self._jobs: deque[tuple[Job, Done]] = deque()
        self._is_busy = False
        self._report_at: Time = 0

    def submit(self, job: Job, done: Done) -> None:
        if self._loop.is_dead:
            return
        self._jobs.append((job, done))
        self._begin()

    async def stop(self) -> None:
        stopped: asyncio.Future[None] = self._loop.create_future()
        self.submit(lambda: None, lambda _, __: stopped.set_result(None))
        await stopped

    def _begin(self) -> None:
        if not self._is_busy and self._jobs:
            self._is_busy = True
            before, after = self._delays()
            self._clock.call_later(before, self._loop.run_or_defer, lambda: self._work(after))

    def _work(self, after: Time) -> None:
        job, done = self._jobs.popleft()
        result: Any = None
        error: BaseException | None = None
        try:
            result = job()
        except BaseException as raised:
            error = raised
        self._loop.finish_callback()
        if self._loop.is_dead:
            return
        # Completions are reported in submission order.
        self._report_at = max(self._clock.now + after, self._report_at)
        self._clock.call_later(self._report_at - self._clock.now, self._report, done, result, error)
        self._is_busy = False
        self._begin()

    def _report(self, done: Done, result: Any, error: BaseException | None) -> None:
        self._loop.call_soon_threadsafe(done, result, error)


class VirtualStagingWorker(StagingWorker):
    """Writes the log as a Linux server does, through `LogStore.stage` and `finish`. A simulated worker's job
    makes the system calls in place of the compiled thread."""

    def __init__(self, jobs: Worker) -> None:
        super().__init__(jobs, self._submit_write)

    def _submit_write(self, writes: list[FileWrite]) -> None:
        def write_and_sync() -> None:
            for file, data, offset in writes:
                file.write_at(data, offset)
            file.sync_data()

        def done(_: None, error: BaseException | None) -> None:
            def sync_s() -> float:
                if error is not None:
                    raise error
                return 0.0

            self._end_write(sync_s)

        self._jobs.submit(write_and_sync, done)
