"""The asyncio API that a service uses to define its workflows and run a worker."""

import asyncio
import inspect
import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, Concatenate, Final, Protocol, Self, overload

from .._protocol.limits import LIMIT_MAX
from .._protocol.signing import Secrets, configured_keys
from ..acks import Ack
from ..cancellation import shielded
from ..initiator import TIMEOUT_S, create_client
from ..io import LoopIo
from ..prefix_headers import Headers, PrefixHeaders
from ..tls import File, TlsFiles
from ..values import result_type, signature_of
from ..values.classes import WORKFLOW_PACKAGES, package_of
from .calls.requests import Call
from .calls.service_client import Status, not_running
from .execution.state import Environment
from .journal.connection import HttpTransport, Transport
from .options import Definition, Limits, Schedule
from .run import Run
from .runtime.environment import RealEnvironment
from .serialization.arguments import HasFunction, encode_arguments
from .worker.worker import GRACE_S, HEARTBEAT_INTERVAL_S, RUNNING_MAX, SUSPEND_AFTER_S, Settings, Worker

HEARTBEAT_TIMEOUT_S: Final = 5.0
ATTEMPTS_MAX: Final = 6
"""Consecutive failures of a step before its workflow is flagged: 8 to 16 seconds, including backoff."""


class Workflow[**Parameters, Result](HasFunction):
    """A durable function that resumes after a crash. Returned by `Workflows.workflow`.

    Its methods work only inside the `async with` block of its `Workflows`, and raise RuntimeError elsewhere.
    They raise `Unavailable` or `OutcomeUnknown` if the coordinator does not respond, and are safe to retry.
    `PolicyUnmet`, an `OutcomeUnknown`, means that the request is stored but the ack policy is unmet.

    Attributes:
        name: The name of the function, which identifies it across workers.
        function: The undecorated function, for tests.
    """

    def __init__(
        self,
        flows: Workflows,
        function: Callable[Concatenate[Run, Parameters], Awaitable[Result]],
        limits: Limits,
    ) -> None:
        self._flows = flows
        self._limits = limits
        self.function = function
        self.name = function.__name__

    def of(self, flows: Workflows) -> Workflow[Parameters, Result]:
        """Internal: return the same workflow, bound to another worker."""
        return Workflow(flows, self.function, self._limits)

    def _call(self, gid: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        return Call.of(self.function, gid, args, kwargs)._replace(limits=self._limits)

    @overload
    async def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result: ...
    @overload
    async def run(self, gid: str, /, *args: object, fingerprint: str | None, **kwargs: object) -> Result: ...
    @overload
    async def run(self, gid: str, /, *args: object, tags: Sequence[str], **kwargs: object) -> Result: ...
    async def run(self, gid: str, /, *args: Any, **kwargs: Any) -> Result:
        """Start the workflow with this id unless it exists, wait for it, and return its result.

        A workflow runs once for each id, and a later call returns the recorded result for as long as the
        coordinator retains it. If the caller is cancelled, the workflow keeps running.

        Args:
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`, converted to their annotated types.
                The keyword `fingerprint`, unless the function accepts it, is a string that identifies the
                work. If two starts of an id both have one, it is compared in place of the arguments.
                Likewise, `tags` are searchable strings. `workflow_tags` sets them for any function.

        Raises:
            RolledBack: The workflow was refused or cancelled, and is compensated. The subclass `Stopped`
                means that an operator stopped it without compensation.
            NeedsAttention: The workflow is blocked, for example by nondeterminism, until the code is
                corrected or an operator intervenes.
            Rejected: The id is invalid, or was used with a different function or arguments.
            Unavailable, OutcomeUnknown: The coordinator did not respond. Retry with the same id.
            Exception: Whatever the workflow function itself raises, if it runs in this process.
        """
        call = self._call(gid, args, kwargs)
        result: Result = await self._flows.worker.run(call, result_type(self.function))
        return result

    @overload
    async def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Ack: ...
    @overload
    async def start(self, gid: str, /, *args: object, fingerprint: str | None, **kwargs: object) -> Ack: ...
    @overload
    async def start(self, gid: str, /, *args: object, tags: Sequence[str], **kwargs: object) -> Ack: ...
    async def start(self, gid: str, /, *args: Any, **kwargs: Any) -> Ack:
        """Start the workflow with this id unless it exists, and return once the coordinator has stored it.

        To get its result later, call `result`.

        Args:
            gid, *args, **kwargs: As for `run`.

        Raises:
            Rejected: The id is invalid, or was used with a different function or arguments.
        """
        return await self._flows.worker.start(self._call(gid, args, kwargs))

    async def result(self, gid: str) -> Result:
        """Wait for an already started workflow, and return its result. Raises the same errors as `run`."""
        result: Result = await self._flows.worker.result(gid, result_type(self.function), is_own=True)
        return result

    async def status(self, gid: str) -> Status:
        """Return "running", "needs attention", "succeeded", "rolled back" or "stopped", without waiting."""
        return await self._flows.worker.status(gid)

    async def progress(self, gid: str, *, returns: Any = Any) -> Any:
        """Return the latest value of `Run.set_progress`, converted to `returns`; None if there is none."""
        return await self._flows.worker.progress(gid, returns)

    async def schedule(
        self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> None:
        """Create or update a schedule that starts this workflow periodically.

        This is idempotent, so call it whenever the program starts. Each due time starts one workflow, however
        many workers run, with an id such as NAME-2026-12-22T03:30:00Z.

        Args:
            name: The name of the schedule.
            when: The times at which it is due.
            *args, **kwargs: The function's arguments after `run`, converted to their annotated types.

        Raises:
            Rejected: The name or the schedule is invalid.
        """
        body = {
            "schedule": name,
            "function": self.name,
            "arguments": encode_arguments(self.function, args, kwargs),
        }
        await self._flows.worker.connection.request(
            "schedule", body | when._asdict() | self._limits._asdict()
        )

    async def unschedule(self, name: str) -> None:
        """Remove the schedule called `name`. Workflows that it has already started keep running."""
        await self._flows.worker.connection.request("unschedule", {"schedule": name})

    async def send(self, gid: str, event: str, value: Any = None) -> Ack:
        """Send an event to a workflow, which receives it with `Run.event`, now or later. This is idempotent.

        Args:
            gid: The workflow id.
            event: The name of the event.
            value: Any JSON value, model or dataclass. Defaults to None.

        Raises:
            Rejected: There is no such workflow; it has ended or is being rolled back; it has an event
                of this name with a different value; or the value exceeds 400,000 bytes.
            ValueError: The value is not JSON.
        """
        return await self._flows.worker.send_event(gid, event, value)

    async def send_message(
        self, gid: str, name: str, value: Any = None, *, message_id: str | None = None
    ) -> Ack:
        """Send a message to a workflow, which receives it with `Run.receive`, now or later.

        Args:
            gid: The workflow id.
            name: The name of the message. Any number of messages may share a name.
            value: Any JSON value, model or dataclass. Defaults to None.
            message_id: Makes this idempotent: a message whose id is among the workflow's last 10,000 is not
                delivered again. Without it, each call sends a message. A workflow must pass an id, unless it
                sends in a step.

        Raises:
            Rejected: This service has no such workflow; it has ended or is being rolled back; the id was used
                for a different message; or the value exceeds 400,000 bytes.
            ValueError: The value is not JSON.
        """
        return await self._flows.worker.send_message(gid, name, value, message_id)

    async def cancel(self, gid: str, reason: str = "") -> Ack:
        """Request the rollback of a workflow on any worker, without waiting for it to complete.

        A step running in a thread is allowed to finish. An async step is cancelled, as are awaited child
        workflows. The steps are then compensated, and `run` raises `RolledBack` in its callers.

        Args:
            gid: The workflow id.
            reason: The reason to record for the rollback. Optional.

        Raises:
            Rejected: This service has no such workflow, or it has already succeeded.
        """
        return await self._flows.worker.cancel(gid, reason)


class _Decorator(Protocol):
    def __call__[**Parameters, Result](
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]]
    ) -> Workflow[Parameters, Result]: ...


class Workflows:
    """A worker for durable workflows: functions that resume after a crash, in this process or another one.

        flows = Workflows("shop")

        @flows.workflow
        async def order(run: Run, item: str) -> str: ...

        async with flows:
            await order.run("order-1", "apple")

    The worker runs during the `async with` block, which a web service should enter in its lifespan. It
    executes the workflows that this process starts, and picks up queued and scheduled workflows as well as
    those of dead workers. Entering the block raises a `TransactionError` if the coordinator cannot be
    reached. Without asyncio, use `SyncWorkflows`.
    """

    def __init__(
        self,
        name: str,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
        patience_s: float = HEARTBEAT_TIMEOUT_S,
        attempts_max: int = ATTEMPTS_MAX,
        signing_secret: Secrets = None,
        headers: Headers | None = None,
        grace_s: float = GRACE_S,
        running_max: int = RUNNING_MAX,
        suspend_after_s: float = SUSPEND_AFTER_S,
        hide_values: bool | None = None,
    ) -> None:
        """Configure a worker. It connects when its `async with` block is entered.

        Args:
            name: The name of the service. All workers with this name share its workflows, and each gets only
                those whose function it defines.
            urls, token, cacert, cert, key: How to reach the coordinator, as for `Coordinator`. The default is
                QUORUMLOG_COORDINATOR in the environment, or else the nodes of `quorumlog cluster start`.
            patience_s: The heartbeat timeout in seconds: how long this worker may be silent before others
                take over its workflows. Defaults to 5, and must be at least 2.
            attempts_max: After this many consecutive failures of a step, its workflow is flagged as needing
                attention. Defaults to 6. It is not a retry limit: the step is still retried.
            signing_secret: One or more secrets that sign the calls of `run.post`. Defaults to the environment
                variable QUORUMLOG_SIGNING_SECRET, if it is set.
            headers: HTTP headers for `run.post` by URL prefix, which are never stored or logged. For example
                `{"https://stock.example": {"Authorization": "Bearer ..."}}`. None by default.
            grace_s: How long running steps have to finish when the worker shuts down. Defaults to 3 seconds.
            running_max: The worker stops claiming workflows from the cluster while this many are active (not
                just waiting). It still runs those that it starts itself. Defaults to 1,000.
            suspend_after_s: A workflow that has been waiting for this long is evicted from the worker's
                memory, and replayed when its wait ends. Defaults to 10 seconds; `math.inf` disables this.
            hide_values: True hides the arguments, results, messages and error messages of this service's
                workflows from operators. The cluster keeps the setting until a worker passes False. The
                default, None, leaves it unchanged. Values are initially shown.

        Raises:
            ValueError: A number is out of range, or a secret or a header is malformed.
        """
        if patience_s < 2 * HEARTBEAT_INTERVAL_S:
            raise ValueError(
                f"patience_s must be at least {2 * HEARTBEAT_INTERVAL_S:g}: heartbeats are sent every second"
            )
        if not (grace_s >= 0 and running_max >= 1 and suspend_after_s > 0):
            raise ValueError("running_max and suspend_after_s must be positive, and grace_s non-negative")
        self._functions: dict[str, Definition] = {}
        self._hide_values: dict[str, bool] = {}
        self._settings = Settings(
            name, self._functions, patience_s, attempts_max, urls, grace_s, running_max, suspend_after_s
        )._replace(hide_values=self._hide_values)
        self._set_hidden("", hide_values)
        self._urls, self._token, self._tls = urls, token, TlsFiles(cacert, cert, key)
        configured_keys(signing_secret)  # validate only: the environment may change before the start
        self._secrets, self._headers = signing_secret, PrefixHeaders({} if headers is None else headers)
        self._worker: Worker | None = None
        self._transport: Transport | None = None
        self._close_lock = asyncio.Lock()

    @overload
    def workflow[**Parameters, Result](
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]], /
    ) -> Workflow[Parameters, Result]: ...
    @overload
    def workflow(
        self,
        *,
        at_once: int = 0,
        per_minute: int = 0,
        suspend: bool | None = None,
        hide_values: bool | None = None,
    ) -> _Decorator: ...
    def workflow(
        self,
        function: Callable[..., Awaitable[Any]] | None = None,
        *,
        at_once: int = 0,
        per_minute: int = 0,
        suspend: bool | None = None,
        hide_values: bool | None = None,
    ) -> Any:
        """Register a function `async def name(run, ...)` as a workflow, and return it as a `Workflow`.

        Use it as `@flows.workflow`, or with limits as `@flows.workflow(at_once=5, per_minute=100)`. The
        function must be deterministic: on replay it must execute the same steps in the same order. Its
        arguments and result are converted to their annotated types.

        Args:
            function: The workflow function. Its name identifies it across workers.
            at_once: The concurrency limit: how many of these workflows may run at a time, across all workers.
                The rest wait in a queue. The default, 0, means no limit.
            per_minute: The rate limit: how many may start per minute, across all workers. The default, 0,
                means no limit.
            suspend: Whether these workflows leave their worker's memory during long waits. By default they
                do, unless that might change their result: after a step has changed one of their objects, or
                inside `try`/`finally` or `with`. True suspends them even then, and False never does.
            hide_values: Overrides the option of `Workflows` for this function.

        Raises:
            TypeError: The function is not defined with `async def`, or has no parameter for the `Run`.
            ValueError: Another workflow has the same name, or a limit is out of range.
        """
        if not (0 <= at_once <= LIMIT_MAX and 0 <= per_minute <= LIMIT_MAX):
            raise ValueError(
                f"at_once and per_minute must be positive and at most {LIMIT_MAX}, or 0 for no limit"
            )
        limits = Limits(at_once, per_minute)
        decorate = partial(self.add, limits=limits, may_suspend=suspend, hide_values=hide_values)
        return decorate if function is None else decorate(function)

    def add[**Parameters, Result](
        self,
        function: Callable[Concatenate[Run, Parameters], Awaitable[Result]],
        limits: Limits,
        *,
        may_suspend: bool | None = None,
        hide_values: bool | None = None,
    ) -> Workflow[Parameters, Result]:
        """Internal: register a function. Use `workflow`."""
        name = getattr(function, "__name__", "")
        if not (name and inspect.iscoroutinefunction(function) and signature_of(function).parameters):
            raise TypeError(
                f"define a workflow as `async def {name or 'order'}(run, ...)`; for `def`, use SyncWorkflows"
            )
        if name in self._functions:
            raise ValueError(f"{self._settings.service} already has a workflow named {name}")
        self._set_hidden(name, self._hide_values.get("") if hide_values is None else hide_values)
        WORKFLOW_PACKAGES.add(package_of(function.__module__))
        self._functions[name] = Definition(function, limits, may_suspend, self._headers)
        return Workflow(self, function, limits)

    def _set_hidden(self, function: str, hide_values: bool | None) -> None:
        if not isinstance(hide_values, bool | None):
            raise TypeError("hide_values must be True, False or None")
        if hide_values is not None:
            self._hide_values[function] = hide_values

    def clone(self, threads_max: int) -> Workflows:
        """Internal: return a new worker with the same functions, limited to `threads_max` threads."""
        flows = Workflows(
            self._settings.service,
            self._urls,
            token=self._token,
            signing_secret=self._secrets,
            **self._tls._asdict(),
        )
        flows._functions, flows._settings = self._functions, self._settings._replace(threads_max=threads_max)
        return flows

    @property
    def worker(self) -> Worker:
        """Internal: the running worker. Raises RuntimeError if there is none."""
        if self._worker is None:
            raise not_running(self._settings.service)
        return self._worker

    async def __aenter__(self) -> Self:
        keys = configured_keys(self._secrets)
        transport = HttpTransport(self._urls, self._token, self._settings.patience_s, self._tls)
        await self.open(
            transport,
            RealEnvironment(create_client(LoopIo(), self._urls, self._token, TIMEOUT_S, self._tls), keys),
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        with shielded():
            await self.close()

    async def serve(self) -> None:
        """Run the worker until the process receives SIGTERM or SIGINT, and then close it.

        Use this as the main function of a dedicated worker process: `asyncio.run(flows.serve())`. It must run
        in the main thread.
        """
        loop, stopped = asyncio.get_running_loop(), asyncio.Event()
        async with self:
            with on_stop_signal(lambda: loop.call_soon_threadsafe(stopped.set)):
                await stopped.wait()

    async def open(self, transport: Transport, environment: Environment) -> None:
        """Internal: start the worker with a given transport and environment, which `close` closes."""
        if self._transport is not None:
            raise RuntimeError(f"the worker for {self._settings.service} is already running")
        self._transport, self._close_lock = transport, asyncio.Lock()
        worker = Worker(self._settings, transport, environment, copy_context())
        try:
            await worker.open()
        except BaseException:
            self._transport = None
            await transport.close()
            raise
        self._worker = worker

    async def close(self) -> None:
        """Stop the worker, and leave its unfinished workflows to other workers or to the next start.

        Running steps have `grace_s` to finish. Repeated calls have no effect. Leaving the `async with` block
        calls this method.
        """
        async with self._close_lock:  # concurrent callers wait until it is closed
            worker, transport = self._worker, self._transport
            if worker is None or transport is None:
                return
            worker.environment.stop_steps()
            try:
                await worker.close()
            finally:
                self._worker = self._transport = None
                await transport.close()
                await worker.environment.close()


@contextmanager
def on_stop_signal(callback: Callable[[], object]) -> Iterator[None]:
    """Install `callback` as the SIGINT and SIGTERM handler during the block. Main thread only."""
    previous = {
        number: signal.signal(number, lambda *_: callback()) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
