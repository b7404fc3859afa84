"""One event loop on virtual time for all processes. A callback belongs to the process in its context."""

import asyncio
from contextvars import Context, ContextVar
from heapq import heappop, heappush
from itertools import count

ITERATION_S = 2e-6
"""Time also passes for code that polls the clock without sleeping."""

PROCESS = ContextVar("process", default=None)


def now_s():
    return asyncio.get_running_loop().time()


async def until(is_true, what, timeout_s=30):
    deadline_s = now_s() + timeout_s
    while not is_true():
        assert now_s() < deadline_s, f"not within {timeout_s} s: {what}"
        await asyncio.sleep(0.05)


class Process:
    def __init__(self, loop, name, address, disk=None):
        self.loop, self.name, self.address, self.disk = loop, name, address, disk
        self.context = Context()
        self.context.run(PROCESS.set, self)
        self.is_paused = self.is_dead = False
        self.held = []
        """The callbacks that have become due while it is paused or dead."""
        self.resources = {}
        """For each open socket and lock, the function with which the operating system would release it."""

    def spawn(self, work):
        return self.loop.create_task(work, context=self.context.copy())

    def call_soon(self, callback, *arguments):
        self.loop.call_soon(callback, *arguments, context=self.context)

    def pause(self):
        self.is_paused = True

    def resume(self):
        if not self.is_dead:
            self.is_paused = False
            self.loop.ready += self.held
            self.held.clear()

    def kill(self):
        """End the process as SIGKILL does: not even its `finally` blocks run."""
        self.is_paused = self.is_dead = True
        while self.resources:
            self.resources.popitem()[1]()


class Task(asyncio.Task):
    """Unlike the built-in class, this one can be given a repeatable hash (system.py)."""


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self):
        super().__init__()
        self.set_debug(False)
        self.now_s, self.ready = 0.0, []
        self.tasks = {}
        """All that are unfinished. Otherwise the garbage collector would close those of dead processes."""
        self._timers, self._order = [], count()

    def time(self):
        return self.now_s

    def call_soon(self, callback, *arguments, context=None):
        self.ready.append(handle := asyncio.Handle(callback, arguments, self, context))
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *arguments, context=None):
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        heappush(self._timers, (when, next(self._order), handle))
        return handle

    def create_task(self, coro, **options):
        task = Task(coro, loop=self, **options)
        self.tasks[id(task)] = task
        task.add_done_callback(lambda done: self.tasks.pop(id(done)))
        return task

    def run_in_executor(self, executor, function, *arguments):
        """Run `function` in the next iteration, instead of in a thread. A slow disk delays it, since most
        of what members do in threads is I/O."""
        future, process = self.create_future(), PROCESS.get()

        def run():
            if not future.cancelled():
                try:
                    future.set_result(function(*arguments))
                except Exception as error:
                    future.set_exception(error)
                if process.disk:
                    process.disk.wait_for_compactions()

        if process.disk and process.disk.is_slow:
            process.disk.call_after_job(process, run, self.now_s)
        else:
            self.call_soon(run)
        return future

    def _run_once(self):
        timers, ready = self._timers, self.ready
        if not ready:
            while timers and timers[0][2]._cancelled:
                heappop(timers)
            assert timers, "deadlock: all tasks wait, and no timer is set"
            self.now_s = max(self.now_s, timers[0][0])
        self.now_s += ITERATION_S
        while timers and timers[0][0] <= self.now_s:
            ready.append(heappop(timers)[2])
        self.ready = []
        for handle in ready:
            if not handle._cancelled:
                process = handle._context.get(PROCESS)
                if process is not None and process.is_paused:
                    process.held.append(handle)
                else:
                    handle._run()
