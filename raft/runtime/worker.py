"""Worker threads for disk I/O, which must not block the event loop.

A `Worker` runs jobs in a thread and reports their results on the loop. The log, the high-water mark, state
flushes and snapshots each have their own. ThreadPoolExecutor would also work, but its job hand-off, which
every write pays for, takes three times as long.
"""

import asyncio
import queue
import threading
from collections.abc import Callable
from typing import Any, Protocol

from quorumlog.cancellation import shield

type Job = Callable[[], Any]
type Done = Callable[[Any, BaseException | None], None]
"""done(result, error), on the loop's thread; error is None if the job returned."""


class Worker(Protocol):
    """Runs jobs one at a time, in order. The simulator has one that runs on virtual time."""

    def submit(self, job: Job, done: Done) -> None:
        """Run `job` off the loop, then `done` on it. Called on the loop's thread."""

    async def stop(self) -> None:
        """Return when all jobs are done and reported."""


async def run_in(worker: Worker, job: Job) -> Any:
    """Run `job` in `worker` and return its result."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def done(result: Any, error: BaseException | None) -> None:
        if future.cancelled():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    worker.submit(job, done)
    return await future


class ThreadWorker:
    """A Worker with a dedicated thread. Create it on the running loop."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[tuple[Job, Done] | None] = queue.SimpleQueue()
        self._stopped: asyncio.Future[None] | None = None
        # A daemon thread, so that a write stuck in the kernel cannot block process exit. Abandoning the write
        # is equivalent to a crash.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Job, done: Done) -> None:
        self._jobs.put((job, done))

    async def stop(self) -> None:
        if self._stopped is None:
            self._stopped = self._loop.create_future()
            self._jobs.put(None)
        await shield(self._stopped)
        self._thread.join()

    def _run(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, done = item
            try:
                result, error = job(), None
            except BaseException as raised:
                result, error = None, raised
            if not self._report(done, result, error):
                return
        self._report(self._finish)

    def _report(self, callback: Callable[..., None], *arguments: Any) -> bool:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            return False  # the loop is closed, so no caller is waiting
        return True

    def _finish(self) -> None:
        if self._stopped is not None and not self._stopped.done():
            self._stopped.set_result(None)
