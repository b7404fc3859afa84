"""Workflows for programs without asyncio, such as scripts and services that use Flask or Django.

`Workflows` does all the work on an event loop in a background thread. Each running workflow function also has
its own thread (`workflow_threads.py`). The classes here forward calls to their async counterparts and block
until the result is ready. The stubs under TYPE_CHECKING declare the forwarded methods.
"""

from __future__ import annotations

import asyncio
import atexit
import inspect
import logging
import queue
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial, wraps
from threading import Thread, current_thread
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Never,
    NoReturn,
    Self,
    cast,
    overload,
)

from .._protocol.missing_records import IfNoRecord
from ..acks import Ack
from ..databases import InvalidUsage
from ..databases.scopes import close_connections, current_application
from ..process_lock import ProcessLock
from .introspection.reloaders import until_reloader_runs
from .options import FOREVER, Retry
from .run import STEP_IN_STEP, Run
from .runtime import background
from .runtime.completion_order import CLOCK
from .runtime.environment import APPLICATIONS, Applications, request_scope
from .runtime.workflow_threads import Channel, ThreadMessage, in_thread
from .serialization.arguments import HasFunction, encode_progress
from .service import Workflow, Workflows, on_stop_signal
from .steps.forks import Race
from .steps.step import check_keywords

if TYPE_CHECKING:
    from datetime import datetime
    from logging import Logger, LoggerAdapter
    from uuid import UUID

    from ..databases import Source
    from .calls.service_client import Status
    from .options import Schedule


THREADS_MAX: Final = 1_000
"""The limit on concurrent workflows per worker (`slots.py`). Each holds a thread unless it is suspended."""

logger = logging.getLogger("quorumlog.workflows")


def _blocking(method: Any, call: Callable[..., Any]) -> Any:
    """Wrap a coroutine method so that `call(method, ...)` runs it. Return anything else unchanged."""
    return wraps(method)(partial(call, method)) if inspect.iscoroutinefunction(method) else method


class SyncRun:
    """The context of a running `SyncWorkflows` workflow, passed to the function as its first argument.

    This is `Run` without `await`. Each method records its result and returns the recorded result on replay.
    Besides the methods listed below, it has these members, which `help(Run)` describes in full:

        transaction(connect, work, *arguments, undo=None)  run `work` exactly once, in your own database
        post(url, payload=None, *, undo="", returns=Any)   call another service
        sleep(seconds)                                     sleep durably, across restarts
        event(name, *, timeout_s=None, returns=Any)        wait for an event, or raise TimeoutError
        receive(name, *, timeout_s=None, returns=Any)      wait for the next message
        lock(*keys)                                        exclude other workflows, and get a fencing token
        point_of_no_return()                               reject any later cancellation
        patched(name)                                      whether to take the new path of a change
        continue_as_new(*args, **kwargs)                   restart with an empty journal
        now(), uuid()                                      the time and a random UUID, the same on replay
        id, due, logger                                    its id, its scheduled time, a replay-aware logger
    """

    def __init__(self, run: Run, channel: Channel) -> None:
        self._run = run
        self._channel = channel
        self._thread = current_thread()

    def _wait[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        if current_thread() is not self._thread:
            coroutine.close()
            raise InvalidUsage(
                f"`run` may only be used in its function's thread: for concurrency, use run.gather."
                f" Also, {STEP_IN_STEP}"
            )
        return self._channel.wait(coroutine)

    if TYPE_CHECKING:
        id: str
        due: datetime | None
        logger: LoggerAdapter[Logger]

        def transaction[*Arguments, Result](
            self,
            connect: Source,
            work: Callable[[Any, *Arguments], Result],
            *arguments: *Arguments,
            undo: Callable[..., object] | None = None,
            if_no_record: IfNoRecord = "ask",
            timeout_s: float | None = None,
            retry: Retry = ...,
            name: str = "",
        ) -> Result: ...
        @overload
        def post[Result](
            self,
            url: str,
            payload: Any = None,
            *,
            undo: str = "",
            returns: type[Result],
            timeout_s: float | None = None,
            retry: Retry = ...,
            name: str = "",
        ) -> Result: ...
        @overload
        def post(
            self,
            url: str,
            payload: Any = None,
            *,
            undo: str = "",
            returns: Any = ...,
            timeout_s: float | None = None,
            retry: Retry = ...,
            name: str = "",
        ) -> Any: ...
        def post(
            self,
            url: str,
            payload: Any = None,
            *,
            undo: str = "",
            returns: Any = Any,
            timeout_s: float | None = None,
            retry: Retry = ...,
            name: str = "",
        ) -> Any: ...
        @overload
        def receive[Result](
            self, name: str, *, timeout_s: float | None = None, returns: type[Result]
        ) -> Result: ...
        @overload
        def receive(self, name: str, *, timeout_s: float | None = None, returns: Any = ...) -> Any: ...
        def receive(self, name: str, *, timeout_s: float | None = None, returns: Any = ...) -> Any: ...
        def lock(self, *keys: str) -> int: ...
        def point_of_no_return(self) -> None: ...
        def patched(self, name: str) -> bool: ...
        def continue_as_new(self, *args: Any, **kwargs: Any) -> NoReturn: ...
        def sleep(self, seconds: float) -> None: ...
        @overload
        def event[Result](
            self, name: str, *, timeout_s: float | None = None, returns: type[Result]
        ) -> Result: ...
        @overload
        def event(self, name: str, *, timeout_s: float | None = None, returns: Any = ...) -> Any: ...
        def event(self, name: str, *, timeout_s: float | None = None, returns: Any = ...) -> Any: ...
        def now(self) -> datetime: ...
        def uuid(self) -> UUID: ...
    else:

        def __getattr__(self, name: str) -> Any:
            return _blocking(getattr(self._run, name), lambda method, /, *a, **k: self._wait(method(*a, **k)))

    def step[*Arguments, Result](
        self,
        function: Callable[[*Arguments], Result],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
        timeout_s: float | None = None,
        retry: Retry = FOREVER,
        name: str = "",
        **unknown: Never,
    ) -> Result:
        """Call a function as a step, record its result, and return it.

        The step runs at least once: it runs again if the worker crashes before its result is recorded, so
        make it idempotent. If it raises anything but `Refused`, or times out, it is retried with exponential
        backoff. By default there is no timeout or attempt limit.

        See `Run.step` for the arguments, result and exceptions.
        """
        check_keywords(function, unknown)
        return self._wait(
            self._run.step(function, *arguments, undo=undo, timeout_s=timeout_s, retry=retry, name=name)
        )

    def set_progress(self, value: Any) -> None:
        """Publish the workflow's progress, like `Run.set_progress`. A running step may call this too."""
        if current_thread() is self._thread:
            self._wait(self._run.set_progress(value))
        else:
            execution = self._run._execution
            execution.loop.call_soon_threadsafe(execution.set_progress, encode_progress(value))

    def gather[Result](self, *functions: Callable[[SyncRun], Result]) -> tuple[Result, ...]:
        """Run `functions` concurrently, and return their results as a tuple in the same order.

        Each function runs in its own thread and receives its own `SyncRun` as its only argument. If one
        raises, the others execute no further steps, and the exception propagates.
        """
        return self._wait(self._run.gather(*map(_as_coroutine, functions)))

    def as_finished[Result](self, *functions: Callable[[SyncRun], Result]) -> Iterator[tuple[int, Result]]:
        """Run `functions` concurrently, and yield `(index, result)` as each finishes, like `as_completed`.

        Each function runs in its own thread and receives its own `SyncRun` as its only argument. Indexes
        start at 0, and the order is the same on replay. If you leave the loop or a function raises, the
        others execute no further steps.
        """
        return _Race(self._race(functions))

    def _race[Result](self, functions: Sequence[Callable[[SyncRun], Result]]) -> Iterator[tuple[int, Result]]:
        async def start() -> Race[Result]:
            return cast("Race[Result]", self._run.as_finished(*map(_as_coroutine, functions)))

        async def leave() -> None:
            race.leave()

        race = self._wait(start())
        try:
            with suppress(StopAsyncIteration):
                while True:
                    # `anext` would hide the wait from `suspension.py`.
                    yield self._wait(race.asend(None))
        finally:
            if current_thread() is self._thread:  # any other thread is just garbage collecting this generator
                with suppress(asyncio.CancelledError):  # a finalizer cannot raise, but the next step will
                    self._wait(leave())


class _Race[Result](Iterator[Result]):
    """An iterator that is closed when a `for` loop over it ends, even if a variable refers to it."""

    def __init__(self, results: Iterator[Result]) -> None:
        self._results = results

    def __next__(self) -> Result:
        return next(self._results)

    def __iter__(self) -> Iterator[Result]:
        yield from self._results

    def close(self) -> None:
        self._results.close()  # type: ignore[attr-defined]


def _as_coroutine[**Parameters, Result](
    function: Callable[Concatenate[SyncRun, Parameters], Result],
) -> Callable[Concatenate[Run, Parameters], Coroutine[Any, Any, Result]]:
    """Wrap a blocking workflow function as a coroutine function that runs it in a thread."""

    @wraps(function)
    async def wrapper(run: Run, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        def compute(channel: Channel) -> Result:
            try:
                with request_scope():
                    return function(SyncRun(run, channel), *args, **kwargs)
            finally:
                close_connections()

        async def listen(thread: Future[ThreadMessage]) -> ThreadMessage:
            clock = CLOCK.get()
            with clock.computing() if clock else nullcontext():
                return await run._execution.listen(thread)

        return await in_thread(compute, listen)

    return wrapper


class SyncWorkflow[**Parameters, Result](HasFunction):
    """A thread-safe durable function with blocking methods, returned by `SyncWorkflows.workflow`.

    This is `Workflow` without `await`. Besides the methods listed below, it has these members, which
    `help(Workflow)` describes in full:

        start(gid, *args, **kwargs)            start a workflow without waiting for its result
        result(gid)                            wait for an already started workflow
        status(gid)                            return whether it is running, or how it ended
        progress(gid)                          return the last value passed to `set_progress`
        send_message(gid, name, value=None)    send it a message; `message_id=` makes that idempotent
        send(gid, event, value=None)           send an event to a workflow
        cancel(gid, reason="")                 roll a workflow back
        schedule(name, when, *args, **kwargs)  start workflows on a `Schedule`
        unschedule(name)                       remove a schedule
        name                                   the name of the function

    The methods raise RuntimeError inside a running event loop, which they would block.
    """

    def __init__(self, flows: SyncWorkflows, workflow: Workflow[Parameters, Result]) -> None:
        self._flows = flows
        self._workflow = workflow
        self.function = workflow.function

    @property
    def workflow(self) -> Workflow[Parameters, Result]:
        """Internal: the asynchronous `Workflow` behind this one, for the worker's event loop."""
        return self._workflow.of(self._flows.opened())

    def _workflow_for_start(self, gid: str) -> Workflow[Parameters, Result]:
        """Return `workflow`, for a request that starts the workflow `gid`."""
        workflow = self.workflow
        self._flows.applications.note(gid)
        return workflow

    @overload
    def submit(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Future[Result]: ...
    @overload
    def submit(
        self, gid: str, /, *args: object, fingerprint: str | None, **kwargs: object
    ) -> Future[Result]: ...
    @overload
    def submit(self, gid: str, /, *args: object, tags: Sequence[str], **kwargs: object) -> Future[Result]: ...
    def submit(self, gid: str, /, *args: Any, **kwargs: Any) -> Future[Result]:
        """Start a workflow like `run`, but return a `concurrent.futures.Future` instead of waiting.

        `.result(timeout=10)` waits for at most ten seconds, and raises what `run` would. The workflow keeps
        running after a timeout.
        """
        return background.submit(self._workflow_for_start(gid).run(gid, *args, **kwargs))

    @overload
    def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result: ...
    @overload
    def run(self, gid: str, /, *args: object, fingerprint: str | None, **kwargs: object) -> Result: ...
    @overload
    def run(self, gid: str, /, *args: object, tags: Sequence[str], **kwargs: object) -> Result: ...
    def run(self, gid: str, /, *args: Any, **kwargs: Any) -> Result:
        """Start the workflow with this id unless it exists, wait for it, and return its result.

        Raises `RolledBack` if it is refused or cancelled. `Workflow.run` describes the arguments and the
        other exceptions.
        """
        return background.call(self._workflow_for_start(gid).run(gid, *args, **kwargs), awaits_workflow=True)

    if TYPE_CHECKING:
        name: str

        @overload
        def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Ack: ...
        @overload
        def start(self, gid: str, /, *args: object, fingerprint: str | None, **kwargs: object) -> Ack: ...
        @overload
        def start(self, gid: str, /, *args: object, tags: Sequence[str], **kwargs: object) -> Ack: ...
        def start(self, gid: str, /, *args: Any, **kwargs: Any) -> Ack: ...
        def schedule(
            self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
        ) -> None: ...
        def unschedule(self, name: str) -> None: ...
        def send(self, gid: str, event: str, value: Any = None) -> Ack: ...
        def result(self, gid: str) -> Result: ...
        def status(self, gid: str) -> Status: ...
        def progress(self, gid: str, *, returns: Any = Any) -> Any: ...
        def send_message(
            self, gid: str, name: str, value: Any = None, *, message_id: str | None = None
        ) -> Ack: ...
        def cancel(self, gid: str, reason: str = "") -> Ack: ...
    else:

        def __getattr__(self, name: str) -> Any:
            def call(method: Any, /, *args: Any, **kwargs: Any) -> Any:
                workflow = self._workflow_for_start(args[0]) if name == "start" and args else self.workflow
                request = getattr(workflow, name)(*args, **kwargs)
                return background.call(request, awaits_workflow=name == "result")

            return _blocking(getattr(self._workflow, name), call)


class SyncWorkflows:
    """A worker for durable workflows in a program without asyncio.

        flows = SyncWorkflows("shop")

        @flows.workflow
        def order(run: SyncRun, item: str) -> str: ...

        with flows:
            order.run("order-1", "apple")

    Without `with`, the worker starts at `open` or on first use, and stops when the program exits. While it
    runs, it also resumes the workflows of dead workers. Under a forking server, such as
    gunicorn, each process is a separate worker. A worker runs up to 1,000 workflows at a time, each in a
    thread. Suspended workflows do not count.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Configure a worker: `SyncWorkflows(name, urls=None, *, token=None, ...)`, as for `Workflows`."""
        self._flows = Workflows(*args, **kwargs)
        """Holds the registered functions. It is never started: each process runs a copy."""
        self._opened: Workflows | None = None
        self._lock, self._close_lock = ProcessLock(), ProcessLock()
        self._is_closing = self._is_in_reloader = False
        self._reloader_watch: Future[None] | None = None
        self.applications = Applications()
        """Internal: the Flask applications that have used this worker."""
        background.after_fork(self._reset)

    def _reset(self) -> None:
        self._opened, self._is_closing = None, False
        self._reloader_watch, self.applications = None, Applications()

    if TYPE_CHECKING:

        @overload
        def workflow[**Parameters, Result](
            self, function: Callable[Concatenate[SyncRun, Parameters], Result], /
        ) -> SyncWorkflow[Parameters, Result]: ...
        @overload
        def workflow(
            self,
            *,
            at_once: int = 0,
            per_minute: int = 0,
            suspend: bool | None = None,
            hide_values: bool | None = None,
        ) -> _Decorator: ...

    def workflow(self, function: Callable[..., Any] | None = None, **options: Any) -> Any:
        """Register a function `def name(run, ...)` as a workflow, and return it as a `SyncWorkflow`.

        Use it as `@flows.workflow`, or with limits as `@flows.workflow(at_once=5, per_minute=100)`. The
        function must be deterministic: on replay it must execute the same steps in the same order. Its
        arguments and result are converted to their annotated types.

        See `Workflows.workflow` for the options. A workflow keeps its thread unless it is suspended.
        Raises TypeError for a coroutine function or a generator.
        """
        decorate = _Decorator(self, self._flows.workflow(**options))
        return decorate if function is None else decorate(function)

    def open(self) -> Self:
        """Start the worker if necessary, and return `self`. The worker resumes unfinished workflows.

        Raises:
            TransactionError: The coordinator cannot be reached, or rejects this worker.
            RuntimeError: This was called inside a running event loop.
        """
        self.opened(copy_context())
        return self

    def serve(self) -> None:
        """Run the worker until the process receives SIGTERM or SIGINT, and then close it.

        Use this as the main function of a dedicated worker process. Call it in the main thread.
        """
        signals: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe in a signal handler, unlike an Event
        with self, on_stop_signal(lambda: signals.put(None)):
            signals.get()

    def opened(self, context: Context | None = None) -> Workflows:
        """Internal: return this process's running `Workflows`, starting it if necessary.

        Workflows run in `context`, which defaults to an empty context rather than the first request's. They
        inherit only the application from a Flask request (`Applications`).
        """
        background.check_no_loop()
        self.applications.note()
        with self._lock.get():
            if self._opened is None:
                opened, context = self._flows.clone(THREADS_MAX), context or Context()
                if context.run(current_application) is None:
                    context.run(APPLICATIONS.set, self.applications)
                background.result(context.run(background.begin, opened.__aenter__()))
                self._opened = opened
                atexit.register(self.close)
                if not self._is_in_reloader:  # a worker that is reopened in the reloader keeps running
                    self._reloader_watch = Context().run(background.begin, self._close_in_reloader())
            return self._opened

    async def _close_in_reloader(self) -> None:
        await until_reloader_runs()
        self._is_in_reloader = True
        logger.warning(
            "this process only runs the reloader of a development server, so its worker stops: it would keep"
            " the old code after an edit. The process that serves requests has its own worker"
        )
        Thread(target=self.close, daemon=True, name="close").start()

    def close(self) -> None:
        """Stop the worker, and leave its unfinished workflows to other workers or to the next start.

        Running steps have `grace_s` to finish. Repeated calls have no effect.
        """
        with self._close_lock.get():
            if self._opened is None or self._is_closing:  # a signal handler may re-enter this method
                return
            self._is_closing = True
            atexit.unregister(self.close)
            if self._reloader_watch is not None:
                self._reloader_watch.cancel()
            try:
                background.result(background.begin(self._opened.__aexit__()))
            finally:
                # Reset only now, or a step that is still running could restart the worker.
                self._opened, self._is_closing, self.applications = None, False, Applications()

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()


class _Decorator:
    """Registers a blocking function as a workflow."""

    def __init__(self, flows: SyncWorkflows, decorate: Any) -> None:
        self._flows = flows
        self._decorate = decorate

    def __call__[**Parameters, Result](
        self, function: Callable[Concatenate[SyncRun, Parameters], Result]
    ) -> SyncWorkflow[Parameters, Result]:
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError(
                f"a workflow is defined as `def {function.__name__}(run, ...)` here. For `async def`, use"
                " Workflows"
            )
        return SyncWorkflow(self._flows, self._decorate(_as_coroutine(function)))
