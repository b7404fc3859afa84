# Workflows of programs without asyncio, such as those with Flask and Django, and scripts.
#
# All work is done by `Workflows`, on an event loop in a thread. Each function of a workflow that runs has a
# thread, too (`threads.py`). The classes here have the methods of the asynchronous ones, and wait for their
# results. What they declare is for the type checker.

from __future__ import annotations

import asyncio
import atexit
import inspect
import os
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from functools import partial, wraps
from threading import Lock, RLock, Thread
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, TypeVarTuple

from .models import HasFunction
from .run import Run
from .service import Workflow, Workflows
from .steps import may_wait_for
from .threads import Waiting, in_thread

if TYPE_CHECKING:
    from datetime import datetime
    from logging import Logger, LoggerAdapter
    from typing import overload
    from uuid import UUID

    from ..databases import Source
    from .journal import Schedule

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")

THREADS_MAX: Final = 1_000
"""Workflows that one process runs at once (`places.py`). Each has a thread, also while it sleeps."""


def _blocking(method: Any, call: Callable[..., Any]) -> Any:
    # Return a method that leaves its work to `call`, which gets the original one first. Anything else stays
    # as it is.
    return wraps(method)(partial(call, method)) if inspect.iscoroutinefunction(method) else method


class SyncRun:
    """`Run` for plain functions. Its methods are the same, without `await`."""

    def __init__(self, run: Run, waiting: Waiting) -> None:
        self._run = run
        self._wait = waiting.wait

    if TYPE_CHECKING:
        id: str
        due: datetime | None
        logger: LoggerAdapter[Logger]

        def transaction(
            self,
            connect: Source,
            work: Callable[[Any, *Arguments], Result],
            *arguments: *Arguments,
            undo: Callable[..., object] | None = None,
        ) -> Result: ...
        def post(self, url: str, payload: Any = None, *, undo: str = "") -> Any: ...
        def sleep(self, seconds: float) -> None: ...
        def event(self, name: str, *, timeout_s: float | None = None) -> Any: ...
        def now(self) -> datetime: ...
        def uuid(self) -> UUID: ...
    else:

        def __getattr__(self, name: str) -> Any:
            return _blocking(getattr(self._run, name), lambda method, *a, **k: self._wait(method(*a, **k)))

    def step(
        self,
        function: Callable[[*Arguments], Result],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Result:
        """See `Run.step`."""
        return self._wait(self._run.step(function, *arguments, undo=undo))

    def gather(self, *functions: Callable[[SyncRun], Result]) -> tuple[Result, ...]:
        """See `Run.gather`. Each function has a thread."""
        return self._wait(self._run.gather(*map(_as_coroutine, functions)))

    def as_finished(self, *functions: Callable[[SyncRun], Result]) -> Iterator[tuple[int, Result]]:
        """See `Run.as_finished`."""
        finished = self._run.as_finished(*map(_as_coroutine, functions))

        async def following() -> tuple[int, Result] | None:
            return await anext(finished, None)

        try:
            while found := self._wait(following()):
                yield found
        finally:
            self._wait(finished.aclose())


def _as_coroutine(
    function: Callable[Concatenate[SyncRun, Parameters], Result],
) -> Callable[Concatenate[Run, Parameters], Coroutine[Any, Any, Result]]:
    # Return what does the same on an event loop.

    @wraps(function)
    async def called(run: Run, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        return await in_thread(lambda waiting: function(SyncRun(run, waiting), *args, **kwargs), run.listen)

    return called


class SyncWorkflow(HasFunction, Generic[Parameters, Result]):
    """`Workflow` for programs without asyncio, with the same methods. Threads may share it."""

    def __init__(self, flows: SyncWorkflows, workflow: Workflow[Parameters, Result]) -> None:
        self._flows = flows
        self._workflow = workflow
        self.function = workflow.function

    @property
    def workflow(self) -> Workflow[Parameters, Result]:
        """The same for coroutines on the event loop of the workflows."""
        return self._workflow.of(self._flows.opened())

    def submit(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Future[Result]:
        """Do what `run` does, and return its future result: `.result(timeout=10)` waits for so many seconds.
        The workflow goes on after that."""
        return may_wait_for(_begin(self.workflow.run(gid, *args, **kwargs)))

    def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        """See `Workflow.run`."""
        return _result(self.submit(gid, *args, **kwargs))

    if TYPE_CHECKING:
        name: str

        def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> None: ...
        def schedule(
            self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
        ) -> None: ...
        def unschedule(self, name: str) -> None: ...
        def send(self, gid: str, event: str, value: Any = None) -> None: ...
        def cancel(self, gid: str, reason: str = "") -> None: ...
    else:

        def __getattr__(self, name: str) -> Any:
            def call(method: Any, *args: Any, **kwargs: Any) -> Any:
                return _result(_begin(getattr(self.workflow, name)(*args, **kwargs)))

            return _blocking(getattr(self._workflow, name), call)


class SyncWorkflows:
    """`Workflows` for programs without asyncio.

    `with flows:` runs them for a while. Without it, `open` or the first use begins that, and the end of the
    program ends it. Servers such as gunicorn fork: each of their processes then runs them by itself.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """See `Workflows`."""
        self._flows = Workflows(*args, **kwargs)
        """Has all functions, and never runs."""
        self._opened: Workflows | None = None
        self._lock, self._closing = Lock(), RLock()
        self._is_closing = False
        _after_fork(self._forget)

    def _forget(self) -> None:
        self._opened, self._lock, self._closing, self._is_closing = None, Lock(), RLock(), False

    if TYPE_CHECKING:

        @overload
        def workflow(
            self, function: Callable[Concatenate[SyncRun, Parameters], Result], /
        ) -> SyncWorkflow[Parameters, Result]: ...
        @overload
        def workflow(self, *, at_once: int = 0, per_minute: int = 0) -> _Decorator: ...

    def workflow(self, function: Callable[..., Any] | None = None, **limits: int) -> Any:
        """Make a workflow of a function `def name(run, ...)`. See `Workflows.workflow`."""
        decorate = _Decorator(self, self._flows.workflow(**limits))
        return decorate if function is None else decorate(function)

    def open(self) -> Self:
        """Begin to run workflows, if this process does not."""
        self.opened()
        return self

    def opened(self) -> Workflows:
        # Return the workflows as they run in this process.
        _check_no_loop()
        with self._lock:
            if self._opened is None:
                opened = self._flows.anew(THREADS_MAX)
                _result(_begin(opened.__aenter__()))
                self._opened = opened
                atexit.register(self.close)
            return self._opened

    def close(self) -> None:
        """Leave unfinished workflows to other processes, or to the next start of this program."""
        with self._closing:
            if self._opened is None or self._is_closing:  # by a signal handler, while this thread closes them
                return
            self._is_closing = True
            atexit.unregister(self.close)
            try:
                _result(_begin(self._opened.__aexit__()))
            finally:
                # Only now: steps under way must not open them again.
                self._opened, self._is_closing = None, False

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()


class _Decorator:
    def __init__(self, flows: SyncWorkflows, decorate: Any) -> None:
        self._flows = flows
        self._decorate = decorate

    def __call__(
        self, function: Callable[Concatenate[SyncRun, Parameters], Result]
    ) -> SyncWorkflow[Parameters, Result]:
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError(
                f"a workflow is defined as `def {function.__name__}(run, ...)` here. For `async def`, use"
                " Workflows"
            )
        return SyncWorkflow(self._flows, self._decorate(_as_coroutine(function)))


def _after_fork(forget: Callable[[], None]) -> None:
    # Call a function in each process that is forked from this one. It has none of its threads.
    if hasattr(os, "register_at_fork"):  # not on Windows
        os.register_at_fork(after_in_child=forget)


class _Loop:
    # The event loop of all workflows of this process, in a thread. It lasts as long as the process.

    def __init__(self) -> None:
        self._forget()
        _after_fork(self._forget)

    def _forget(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._lock = Lock()

    def get(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                Thread(target=self._loop.run_forever, daemon=True, name="workflows").start()
            return self._loop


_LOOP: Final = _Loop()


def _begin(coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
    # Run a coroutine on the event loop of the workflows.
    return asyncio.run_coroutine_threadsafe(coroutine, _LOOP.get())


def _check_no_loop() -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError("this would block the event loop: use Workflows, and await its methods")


def _result(future: Future[Result]) -> Result:
    try:
        return future.result()
    except BaseException:  # such as Ctrl-C
        future.cancel()
        raise
