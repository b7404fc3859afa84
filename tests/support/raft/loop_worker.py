"""A replacement for the threads of a node, which virtual time would not wait for."""

import asyncio
from collections.abc import Callable


class LoopWorker:
    """Runs a node's disk jobs on the event loop."""

    def __init__(self, job_s: float = 0.0) -> None:
        self._job_s = job_s
        self._free_s = 0.0

    def submit(self, job: Callable, done: Callable) -> None:
        loop = asyncio.get_running_loop()
        if not self._job_s:
            loop.call_soon(self._run, job, done)
            return
        self._free_s = max(self._free_s, loop.time()) + self._job_s
        loop.call_at(self._free_s, self._run, job, done)

    def stall(self, seconds: float) -> None:
        """Let the next job take this much longer. Needs a `job_s`."""
        self._free_s = max(self._free_s, asyncio.get_running_loop().time()) + seconds

    def _run(self, job: Callable, done: Callable) -> None:
        try:
            result = job()
        except Exception as error:
            done(None, error)
        else:
            done(result, None)

    async def stop(self) -> None:
        await asyncio.sleep(max(self._free_s + self._job_s - asyncio.get_running_loop().time(), 0))
