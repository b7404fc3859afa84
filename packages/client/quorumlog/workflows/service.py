"""`Workflows`, with which a service defines its workflows and becomes a worker, and `Workflow`."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import copy_context
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, overload

from ..acks import Ack, read_ack
from ..errors import Rejected, RolledBack, Stopped
from ..initiator import TIMEOUT_S, nodes_at
from ..io import LoopIo
from ..signing import Secrets, configured_keys
from ..tls import File, TlsFiles
from ..values import result_type, signature_of, to_json
from .arguments import HasFunction, decode_result, encode_arguments
from .children import current_caller
from .connection import HttpTransport, Transport
from .options import Limits, Schedule
from .run import Run
from .worker import HEARTBEAT_INTERVAL_S, Call, Settings, Worker, not_running
from .world import RealWorld, World

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

_GID: Final = re.compile(r"\S{1,128}")
PATIENCE_S: Final = 5.0
ATTEMPTS_MAX: Final = 6
"""With their backoff, these attempts take 8 to 16 seconds."""


class Workflow(HasFunction, Generic[Parameters, Result]):
    """A durable function, which resumes after a crash. `Workflows.workflow` returns it.

    Its methods work only inside the `async with` block of its `Workflows`, and raise RuntimeError elsewhere.
    They raise `Unavailable` or `OutcomeUnknown` if the coordinator does not answer, and are safe to retry.
    `PolicyUnmet`, a subclass of the latter, means that the request is stored, but the ack policy is unmet.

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
        """Internal: `Workflows.workflow` creates it."""
        self._flows = flows
        self._limits = limits
        self.function = function
        self.name = function.__name__

    def of(self, flows: Workflows) -> Workflow[Parameters, Result]:
        """Internal: return the same workflow, bound to another worker."""
        return Workflow(flows, self.function, self._limits)

    def _call(self, gid: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Raises TypeError if the function does not accept the arguments, and Rejected for an invalid id."""
        if not _GID.fullmatch(str(gid)) or not str(gid).isprintable():  # it could spoil a whole batch
            raise Rejected(repr(gid)[:200], "gid must be 1 to 128 printable characters without white space")
        return Call(gid, self.function, encode_arguments(self.function, args, kwargs), self._limits)

    async def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        """Start the workflow with this id unless it exists, wait for it, and return its result.

        A workflow runs once for each id, and a later call returns the recorded result for as long as the
        coordinator retains it. If the caller is cancelled, the workflow keeps running.

        Args:
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`, which are converted by their annotations.

        Raises:
            RolledBack: The workflow was refused or cancelled, and is compensated. The subclass `Stopped`
                means that an operator stopped it without compensation.
            NeedsAttention: It is blocked, for example by nondeterminism, until the code is corrected or an
                operator intervenes.
            Rejected: The id is invalid, or was used with another function or other arguments.
            Unavailable, OutcomeUnknown: The coordinator did not answer. Retry with the same id.
            Exception: Whatever the workflow function itself raises, if it runs in this process.
        """
        ended = await self._flows.worker.result(self._call(gid, args, kwargs))
        if not ended.succeeded:
            raise (Stopped if ended.is_stopped else RolledBack)(gid, ended.text)
        _ack(ended.ack, gid)
        result: Result = decode_result(ended.text, result_type(self.function))
        return result

    async def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Ack:
        """Start the workflow with this id unless it exists, and return once the coordinator has stored it.

        To get its result later, call `run` with the same id and arguments.

        Args:
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`, which are converted by their annotations.

        Raises:
            Rejected: The id is invalid, or was used with another function or other arguments.
        """
        answer = await self._flows.worker.start(self._call(gid, args, kwargs))
        return _ack(answer.get("ack"), gid)

    async def schedule(
        self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> None:
        """Create or update a schedule that starts this workflow periodically.

        This is idempotent, so call it whenever the program starts. Each due time starts one workflow, however
        many workers run, with an id such as NAME-2026-12-22T03:30:00Z.

        Args:
            name: The name of the schedule.
            when: The times at which it is due.
            *args, **kwargs: The function's arguments after `run`, which are converted by their annotations.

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
            value: Any JSON value or pydantic model. Defaults to None.

        Raises:
            Rejected: This service has no such workflow; it has ended or is being rolled back; it has an event
                of this name with a different value; or the value has over 400,000 bytes.
            ValueError: The value is not JSON.
        """
        return await self._tell(gid, "send", {"event": event, "data": to_json(value, "an event", Any)})

    async def cancel(self, gid: str, reason: str = "") -> Ack:
        """Request the rollback of a workflow, on whichever worker it runs. This does not wait for it.

        A step that runs in a thread finishes, an async one is cancelled, and so are the child workflows that
        it waits for. Then its steps are compensated, and callers of `run` get `RolledBack`.

        Args:
            gid: The workflow id.
            reason: The reason to record for the rollback. Optional.

        Raises:
            Rejected: This service has no such workflow, or it has already succeeded.
        """
        return await self._tell(gid, "cancel", {"data": reason})

    async def _tell(self, gid: str, route: str, body: Mapping[str, str]) -> Ack:
        worker = self._flows.worker
        answer = await worker.connection.request(route, {"gid": gid, **body})
        worker.refresh(gid)
        return _ack(answer.get("ack"), gid)


def _ack(field: Mapping[str, str] | None, gid: str) -> Ack:
    """Raises PolicyUnmet, but not in a workflow: it goes on as the policy allows, and a replay must agree."""
    return read_ack(field, gid) if current_caller() is None else Ack()


class _Decorator:
    """Registers a function as a workflow with limits."""

    def __init__(self, flows: Workflows, limits: Limits) -> None:
        self._flows = flows
        self._limits = limits

    def __call__(
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]]
    ) -> Workflow[Parameters, Result]:
        return self._flows.add(function, self._limits)


class Workflows:
    """A worker for durable workflows: functions that resume after a crash, in this process or another one.

        flows = Workflows("shop")

        @flows.workflow
        async def order(run: Run, item: str) -> str: ...

        async with flows:
            await order.run("order-1", "apple")

    The worker runs during the `async with` block; in a web service, enter that in the application's lifespan.
    It executes the workflows that this process starts, and takes over queued and scheduled ones and those of
    workers that have died. Entering the block raises a `TransactionError` if the coordinator cannot be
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
        patience_s: float = PATIENCE_S,
        attempts_max: int = ATTEMPTS_MAX,
        signing_secret: Secrets = None,
    ) -> None:
        """Configure a worker. It connects when its `async with` block is entered.

        Args:
            name: The name of the service. All workers with this name share its workflows, and must define the
                same functions.
            urls: The base URLs of the coordinator's nodes, as a list or separated by commas. Defaults to the
                environment variable QUORUMLOG_COORDINATOR, or else to the nodes of `quorumlog cluster start`.
            token: The bearer token. Defaults to the environment variable QUORUMLOG_COORDINATOR_TOKEN, if it
                is set.
            cacert: For https: a PEM file with the CA of the nodes' certificates. Defaults to the system's CAs
                or those of SSL_CERT_FILE, and the file in the environment variable QUORUMLOG_CACERT.
            cert, key: PEM files with a client certificate and its private key, if the nodes require one.
                Default to the environment variables QUORUMLOG_CERT and QUORUMLOG_KEY.
            patience_s: The heartbeat timeout in seconds: how long this worker may be silent before others
                take its workflows over. Defaults to 5, and must be at least 2.
            attempts_max: After this many consecutive failures of a step, its workflow is flagged as needing
                attention. Defaults to 6. It is not a retry limit: the step is still retried.
            signing_secret: One or more secrets that sign the calls of `run.post`. Defaults to the environment
                variable QUORUMLOG_SIGNING_SECRET, if it is set.

        Raises:
            ValueError: `patience_s` is less than 2, or a secret is malformed.
        """
        if patience_s < 2 * HEARTBEAT_INTERVAL_S:
            raise ValueError(
                f"patience_s must be at least {2 * HEARTBEAT_INTERVAL_S:g}: heartbeats come every second"
            )
        self._functions: dict[str, Callable[..., Awaitable[Any]]] = {}
        self._settings = Settings(name, self._functions, patience_s, attempts_max, home=urls)
        self._urls, self._token = urls, token
        configured_keys(signing_secret)  # only checks them: the environment may be loaded before the start
        self._secrets = signing_secret
        self._tls = TlsFiles(cacert, cert, key)
        self._worker: Worker | None = None
        self._transport: Transport | None = None
        self._end = asyncio.Lock()

    @overload
    def workflow(
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]], /
    ) -> Workflow[Parameters, Result]: ...
    @overload
    def workflow(self, *, at_once: int = 0, per_minute: int = 0) -> _Decorator: ...
    def workflow(
        self, function: Callable[..., Awaitable[Any]] | None = None, *, at_once: int = 0, per_minute: int = 0
    ) -> Any:
        """Register a function `async def name(run, ...)` as a workflow, and return it as a `Workflow`.

        Use it as `@flows.workflow`, or with limits as `@flows.workflow(at_once=5, per_minute=100)`. The
        function must be deterministic: on replay it must execute the same steps in the same order. Its
        arguments and result are converted by their annotations.

        Args:
            function: The workflow function. Its name identifies it across workers.
            at_once: The concurrency limit: how many of these workflows may run at a time, across all workers.
                Further ones wait in a queue. The default, 0, means no limit.
            per_minute: The rate limit: how many may start per minute, across all workers. The default, 0,
                means no limit.

        Raises:
            TypeError: The function is not defined with `async def`, or has no parameter for the `Run`.
            ValueError: Another workflow has the same name, or a limit is negative.
        """
        if min(at_once, per_minute) < 0:
            raise ValueError("at_once and per_minute must be positive, or 0 for no limit")
        decorate = _Decorator(self, Limits(at_once, per_minute))
        return decorate if function is None else decorate(function)

    def add(
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]], limits: Limits
    ) -> Workflow[Parameters, Result]:
        """Internal: register a function. Use `workflow`."""
        name = getattr(function, "__name__", "")
        if not (name and inspect.iscoroutinefunction(function) and signature_of(function).parameters):
            raise TypeError(
                f"a workflow is defined as `async def {name or 'order'}(run, ...)`. SyncWorkflows takes `def`"
            )
        if name in self._functions:
            raise ValueError(f"{self._settings.service} has two workflows called {name}")
        self._functions[name] = function
        return Workflow(self, function, limits)

    def anew(self, running_max: int) -> Workflows:
        """Internal: return a new worker with the same functions, which runs up to `running_max` at a time."""
        flows = Workflows(
            self._settings.service,
            self._urls,
            token=self._token,
            signing_secret=self._secrets,
            **self._tls._asdict(),
        )
        flows._functions, flows._settings = self._functions, self._settings._replace(running_max=running_max)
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
            transport, RealWorld(nodes_at(LoopIo(), self._urls, self._token, TIMEOUT_S, self._tls), keys)
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self, transport: Transport, world: World) -> None:
        """Internal: start the worker with a given transport and world, which `close` closes."""
        if self._transport is not None:
            raise RuntimeError(f"the workflows of {self._settings.service} run already")
        self._transport, self._end = transport, asyncio.Lock()
        worker = Worker(self._settings, transport, world, copy_context())
        try:
            await worker.open()
        except BaseException:
            self._transport = None
            await transport.close()
            raise
        self._worker = worker

    async def close(self) -> None:
        """Stop the worker, and leave its unfinished workflows to other workers or to the next start.

        Running steps get three seconds to finish. Closing it again does nothing. Leaving the `async with`
        block calls this.
        """
        async with self._end:  # concurrent callers wait until it is closed
            worker, transport = self._worker, self._transport
            if worker is None or transport is None:
                return
            worker.world.stop_steps()
            try:
                await worker.close()
            finally:
                self._worker = self._transport = None
                await transport.close()
                await worker.world.close()
