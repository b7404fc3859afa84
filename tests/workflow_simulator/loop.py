"""An event loop on virtual time that runs several processes, each of which can be paused and killed."""

import asyncio
import gc
import heapq
from contextvars import Context, ContextVar

from quorumlog.testing.virtual_loop import VirtualLoop

PROCESS = ContextVar("process", default=None)
"""The process to which a task or a callback belongs. Those that it creates inherit it."""

TURNS_MAX = 500_000
"""Iterations of the loop in one run. A busy loop would otherwise never let virtual time pass."""


class Process:
    def __init__(self, name):
        self.name = name
        self.is_running = True
        self.died = asyncio.get_running_loop().create_future()
        self.held = []
        """The callbacks that were due while it was not running."""
        self.context = Context()
        self.context.run(PROCESS.set, self)

    def spawn(self, coroutine):
        return asyncio.create_task(coroutine, context=self.context.copy())

    def pause(self):
        self.is_running = False

    def resume(self):
        if not self.died.done():
            self.thaw()

    def kill(self):
        """Run none of its code again, not even `finally` blocks."""
        self.is_running = False
        if not self.died.done():
            self.died.set_result(None)

    def thaw(self):
        self.is_running = True
        asyncio.get_running_loop()._ready.extend(self.held)
        self.held.clear()


class _Task(asyncio.Task):
    """Its hash is not its address, so that sets of tasks have the same order in each run."""

    def __init__(self, coroutine, *, loop, context):
        self._number = loop.tasks_created = loop.tasks_created + 1
        super().__init__(coroutine, loop=loop, context=context)

    def __hash__(self):
        return self._number


class ProcessLoop(VirtualLoop):
    """It has no I/O, so it never asks the selector."""

    def __init__(self):
        super().__init__()
        self.tasks_created = self._turns = 0

    def create_task(self, coro, *, name=None, context=None):
        return _Task(coro, loop=self, context=_in_this_process(context))

    def call_at(self, when, callback, *arguments, context=None):
        return super().call_at(when, callback, *arguments, context=_in_this_process(context))

    def run_in_executor(self, executor, function, *arguments):
        if executor is None:
            return super().run_in_executor(None, function, *arguments)
        return asyncio.wrap_future(executor.submit(function, *arguments))

    def _write_to_self(self):
        pass

    def _run_once(self):
        ready, timers = self._ready, self._scheduled
        self._turns += 1
        if self._turns % TURNS_MAX == 0:
            raise RuntimeError("a task loops without waiting")
        while not ready:
            if not timers:
                raise RuntimeError("all tasks are waiting, and no timer is set")
            timer = heapq.heappop(timers)
            timer._scheduled = False
            if not timer._cancelled:
                self.set_time(max(timer._when, self.time()))
                ready.append(timer)
                while timers and timers[0]._when <= timer._when:
                    ready.append(heapq.heappop(timers))
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                process = handle._context.get(PROCESS)
                if process is None or process.is_running:
                    handle._run()
                else:
                    process.held.append(handle)


def _in_this_process(context):
    """The engine gives some of its tasks and timers an empty context. They still die with their process."""
    if context is not None and PROCESS not in context:
        context = context.copy()
        context.run(PROCESS.set, PROCESS.get())
    return context


def now():
    return asyncio.get_running_loop().time()


def report_unretrieved_exceptions():
    """Asyncio logs them when their tasks are destroyed. Those of dead processes must be kept."""
    unfinished = asyncio.all_tasks()
    gc.collect(0)
    unfinished.clear()


async def end_all(processes):
    """Cancel all other tasks, also those of dead processes, and wait until they have ended."""
    for process in processes:
        process.thaw()
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=0.01)
        for task in tasks:
            if task.done() and not task.cancelled():
                task.exception()
