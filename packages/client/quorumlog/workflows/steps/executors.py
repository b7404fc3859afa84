"""Tracks the jobs that an async step submits to executors, for example with `asyncio.to_thread`.

Cancelling the step does not stop such a job, and asyncio loses track of it. Yet the step's compensation must
not run until the job ends. asyncio has no hook for this, so we wrap the event loop's `run_in_executor` while
a step runs. Calls from other code pass through unchanged.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Self

from ..introspection.tasks import awaited_by, has_cleanup_within

_JOBS: Final[ContextVar[Jobs | None]] = ContextVar("jobs", default=None)


class Jobs:
    """Tracks the jobs submitted during a `with` block, including by tasks created in the block."""

    def __init__(self, step: Callable[..., Any] | None) -> None:
        """If `step`, the enclosing coroutine function, is given, its cancellation waits for a running job."""
        self._step = step
        self._task: asyncio.Task[Any] | None = None
        self._jobs: dict[Future[Any], asyncio.Future[Any]] = {}
        """The jobs that may be running, each with the future returned to the step."""
        self._is_cancel_deferred = False

    def __enter__(self) -> Self:
        self._task, self._hook = asyncio.current_task(), _Hook.acquire(asyncio.get_running_loop())
        self._token = _JOBS.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._task, self._is_cancel_deferred = None, False
        self._hook.release()
        with suppress(ValueError):  # the garbage collector may run this in a different context
            _JOBS.reset(self._token)
        del self._token  # break a reference cycle through the context

    def unfinished(self, *, has_succeeded: bool) -> list[Future[Any]]:
        """Return the running jobs, except those that a successful step deliberately left running."""
        running = ((job, result) for job, result in self._jobs.copy().items() if not job.done())
        return [job for job, result in running if result.cancelled() or not has_succeeded]

    def submit(
        self,
        run_in_executor: Callable[..., asyncio.Future[Any]],
        executor: Executor | None,
        function: Callable[[], Any],
    ) -> asyncio.Future[Any]:
        if self._is_cancel_deferred:
            self._is_cancel_deferred = False
            raise asyncio.CancelledError
        if executor is None:  # the loop does not expose its default executor, but it uses threads
            job: Future[Any] = Future()
            result = run_in_executor(None, _run_tracked, job, function)
            result.add_done_callback(lambda _: job.cancel())  # no effect once the job has started
        else:
            recorder = _RecordingExecutor(executor)
            result = run_in_executor(recorder, function)
            if recorder.job is None:  # a test loop, which does not use executors
                return result
            job = recorder.job
        self._jobs[job] = result
        job.add_done_callback(self._jobs.pop)
        return result if self._step is None else _DeferringFuture(result, partial(self._defer_cancel, job))

    def _defer_cancel(self, job: Future[Any], result: asyncio.Future[Any]) -> bool:
        """Defer the step's cancellation to its next `await`, unless it has cleanup code pending."""
        task, step = self._task, self._step
        if task is None or step is None or task.cancelling() != 1 or awaited_by(task) is not result:
            return False
        if not (job.running() or job.done()) or has_cleanup_within(task, step):
            return False
        self._is_cancel_deferred = True
        result.add_done_callback(self._cancel)  # after the callback that wakes the task
        return True

    def _cancel(self, _: object) -> None:
        if self._is_cancel_deferred and self._task is not None:
            self._is_cancel_deferred = False
            self._task.uncancel()  # so that it counts as one request
            self._task.cancel()


async def wait_for_jobs(jobs: list[Future[Any]]) -> None:
    await asyncio.gather(*map(asyncio.wrap_future, jobs), return_exceptions=True)


def _run_tracked(job: Future[None], function: Callable[[], Any]) -> Any:
    if not job.set_running_or_notify_cancel():
        return None
    try:
        return function()
    finally:
        job.set_result(None)


class _RecordingExecutor(Executor):
    """Forwards one job to an executor, and keeps its future."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self.job: Future[Any] | None = None

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.job = self._executor.submit(fn, *args, **kwargs)
        return self.job


class _DeferringFuture(asyncio.Future[Any]):
    """A proxy for another future. It forwards a cancellation unless `defer` returns true."""

    def __init__(self, inner: asyncio.Future[Any], defer: Callable[[asyncio.Future[Any]], bool]) -> None:
        super().__init__(loop=inner.get_loop())
        self._inner, self._defer = inner, defer
        inner.add_done_callback(self._copy_outcome)

    def cancel(self, msg: Any = None) -> bool:
        if self.done():
            return False
        if not self._defer(self):
            self._inner.cancel(msg)
            super().cancel(msg)
        return True

    def _copy_outcome(self, inner: asyncio.Future[Any]) -> None:
        if inner.cancelled() or self.done():
            super().cancel()
        elif (error := inner.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(inner.result())


class _Hook:
    """Replaces a loop's `run_in_executor` while any step is running on that loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._attributes: dict[str, Any] = getattr(loop, "__dict__", {})
        self._replaced = self._attributes.get("run_in_executor")
        self._original = loop.run_in_executor
        self._users = 0
        self._attributes["run_in_executor"] = self

    @classmethod
    def acquire(cls, loop: asyncio.AbstractEventLoop) -> _Hook:
        current: object = loop.run_in_executor
        hook = current if isinstance(current, _Hook) else cls(loop)
        hook._users += 1
        return hook

    def release(self) -> None:
        self._users -= 1
        if not self._users and self._attributes.get("run_in_executor") is self:
            del self._attributes["run_in_executor"]
            if self._replaced is not None:
                self._attributes["run_in_executor"] = self._replaced

    def __call__(
        self, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        jobs = _JOBS.get()
        if jobs is None or jobs._task is None or jobs._hook is not self:
            return self._original(executor, func, *args)
        return jobs.submit(self._original, executor, partial(func, *args))
