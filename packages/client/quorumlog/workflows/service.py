"""The worker: runs a service's workflows in one of its processes.

Each start of a worker has a new id, and sends the coordinator a heartbeat about every second. The response
names workflows whose worker has timed out, and this worker resumes them. A workflow has at most one task in
each worker. Callers that want its result wait for that task, and cancelling them does not cancel it.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, overload

from ..errors import NeedsAttention, OutcomeUnknown, RolledBack, Stopped, TransactionError, Unavailable
from ..http import Reply
from ..initiator import TIMEOUT_S, nodes_at
from ..io import LoopIo
from ..nodes import Nodes
from ..values import result_type, to_json
from .arguments import HasFunction, decode_arguments, decode_result, encode_arguments
from .execution import WAIT, Execution, Gone, World
from .journal import Busy, Claim, Ended, Found, HttpJournal, Journal, Limits, News, Schedule
from .places import Places
from .run import Run
from .steps import StepThreads

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

RENEWAL_S: Final = 1.0
LOOK_S: Final = 0.1
"""The delay between two heartbeats. Each is a long poll, which returns on a change or after a second."""
PATIENCE_S: Final = 5.0
ATTEMPTS_MAX: Final = 6
"""With their backoff, these attempts take 8 to 16 seconds."""
IDLE_MAX: Final = 1_000
"""Idle workflows to name in one heartbeat: 40 KB."""
END_S_MAX: Final = 3.0
"""The grace period for running steps when the worker shuts down."""
CANCEL_S_MAX: Final = 1.0
"""The grace period for cancelled tasks after that."""
POST_TIMEOUT_S: Final = 8.0

logger = logging.getLogger("quorumlog.workflows")


class Workflow(HasFunction, Generic[Parameters, Result]):
    """A durable function, which resumes after a crash. `Workflows.workflow` returns it.

    Its methods work only inside the `async with` block of its `Workflows`, and raise RuntimeError elsewhere.
    They raise `Unavailable` or `OutcomeUnknown` if the coordinator does not answer, and are safe to retry.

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

    def _stored(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Serialize the arguments. Raises TypeError if the function does not accept them."""
        return encode_arguments(self.function, args, kwargs)

    async def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        """Start the workflow with this id unless it exists, wait for it, and return its result.

        A workflow runs once for each id, and a later call returns the recorded result for as long as the
        coordinator retains it. If the caller is cancelled, the workflow keeps running.

        Args:
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`, as JSON values or pydantic models.

        Raises:
            RolledBack: The workflow was refused or cancelled, and is compensated. The subclass `Stopped`
                means that an operator stopped it without compensation.
            NeedsAttention: It is blocked, for example by nondeterminism, until the code is corrected or an
                operator intervenes.
            Rejected: The id is invalid, or was used with another function or other arguments.
            Unavailable, OutcomeUnknown: The coordinator did not answer. Retry with the same id.
            Exception: Whatever the workflow function itself raises, if it runs in this process.
        """
        ended = await self._flows.result(gid, self.name, self._stored(args, kwargs), self._limits)
        if not ended.succeeded:
            raise (Stopped if ended.is_stopped else RolledBack)(gid, ended.text)
        result: Result = decode_result(ended.text, result_type(self.function))
        return result

    async def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> None:
        """Start the workflow with this id unless it exists, and return once the coordinator has stored it.

        To get its result later, call `run` with the same id and arguments.

        Args:
            gid: The workflow id, which is its idempotency key: up to 128 printable characters without spaces.
            *args, **kwargs: The function's arguments after `run`, as JSON values or pydantic models.

        Raises:
            Rejected: The id is invalid, or was used with another function or other arguments.
        """
        await self._flows.start(gid, self.name, self._stored(args, kwargs), self._limits)

    async def schedule(
        self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> None:
        """Create or update a schedule that starts this workflow periodically.

        This is idempotent, so call it whenever the program starts. Each due time starts one workflow, however
        many workers run, with an id such as NAME-2026-12-22T03:30:00Z.

        Args:
            name: The name of the schedule.
            when: The times at which it is due.
            *args, **kwargs: The function's arguments after `run`, as JSON values or pydantic models.

        Raises:
            Rejected: The name or the schedule is invalid.
        """
        await self._flows.open_journal.schedule(
            name, when, self.name, self._stored(args, kwargs), self._limits
        )

    async def unschedule(self, name: str) -> None:
        """Remove the schedule called `name`. Workflows that it has already started keep running."""
        await self._flows.open_journal.unschedule(name)

    async def send(self, gid: str, event: str, value: Any = None) -> None:
        """Send an event to a workflow, which receives it with `Run.event`, now or later. This is idempotent.

        Args:
            gid: The workflow id.
            event: The name of the event.
            value: Any JSON value or pydantic model. Defaults to None.

        Raises:
            Rejected: The workflow does not exist or has ended, or an event of this name is pending with a
                different value.
            ValueError: The value is not JSON.
        """
        await self._flows.open_journal.send(gid, event, to_json(value, "an event", Any))

    async def cancel(self, gid: str, reason: str = "") -> None:
        """Request the rollback of a workflow, on whichever worker it runs. This does not wait for it.

        Its finished steps are compensated, and callers of `run` get `RolledBack`.

        Args:
            gid: The workflow id.
            reason: The reason to record for the rollback. Optional.

        Raises:
            Rejected: The workflow does not exist, or has already succeeded.
        """
        await self._flows.open_journal.cancel(gid, reason)


class _LoopWorld:
    """The real `World`, on this process's event loop."""

    def __init__(self, nodes: Nodes, threads: StepThreads) -> None:
        self._nodes = nodes
        self._threads = threads

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function: Callable[[], Any]) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function()
        result = await self._threads.call(function)
        return await result if inspect.isawaitable(result) else result

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the thread's message. The shield keeps its future open if this task is cancelled."""
        return await asyncio.shield(asyncio.wrap_future(thread))

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        return await self._nodes.call(url, params, payload, POST_TIMEOUT_S)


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
        patience_s: float = PATIENCE_S,
        attempts_max: int = ATTEMPTS_MAX,
    ) -> None:
        """Configure a worker. It connects when its `async with` block is entered.

        Args:
            name: The name of the service. All workers with this name share its workflows, and must define the
                same functions.
            urls: The base URLs of the coordinator's nodes, as a list or separated by commas. Defaults to the
                environment variable QUORUMLOG_COORDINATOR, or else to the nodes of `quorumlog cluster start`.
            token: The bearer token. Defaults to the environment variable QUORUMLOG_COORDINATOR_TOKEN, if it
                is set.
            patience_s: The heartbeat timeout in seconds: how long this worker may be silent before others
                take its workflows over. Defaults to 5, and must be at least 2.
            attempts_max: After this many consecutive failures of a step, its workflow is flagged as needing
                attention. Defaults to 6. It is not a retry limit: the step is still retried.

        Raises:
            ValueError: `patience_s` is less than 2.
        """
        if patience_s < 2 * RENEWAL_S:
            raise ValueError(
                f"patience_s must be at least {2 * RENEWAL_S:g}: the heartbeat interval is a second"
            )
        self._name = name
        self._settings = (urls, token)
        self._patience_s = patience_s
        self._attempts_max = attempts_max
        self._functions: dict[str, Callable[..., Awaitable[Any]]] = {}
        self._journal: Journal | None = None
        self._world: World | None = None
        self._connections: list[Nodes] = []
        self._threads = StepThreads()
        self._is_leaving = False
        """Whether the worker is shutting down, and starts no further step."""
        self._tasks: dict[str, asyncio.Task[Ended | Busy]] = {}
        """The workflows that this worker runs, or is about to run."""
        self._asked: dict[str, asyncio.Task[Found]] = {}
        """Their pending or finished requests to start or claim them."""
        self._unsure: set[str] = set()
        """Workflows that this worker may own, because its request got no response."""
        self._executions: dict[str, Execution] = {}
        self._waits: dict[str, asyncio.Event] = {}
        """Workflows of other workers whose end a caller in this process awaits."""
        self._replacing: dict[str, asyncio.Task[None]] = {}
        """Workflows that this worker has lost, and may claim again."""
        self._renewal: asyncio.Task[None] | None = None
        self._end = asyncio.Lock()
        self._places = Places(float("inf"))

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
        arguments and result are JSON values or pydantic models.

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
        if not (name and inspect.iscoroutinefunction(function) and inspect.signature(function).parameters):
            raise TypeError(
                f"a workflow is defined as `async def {name or 'order'}(run, ...)`. SyncWorkflows takes `def`"
            )
        if name in self._functions:
            raise ValueError(f"{self._name} has two workflows called {name}")
        self._functions[name] = function
        return Workflow(self, function, limits)

    def anew(self, running_max: int) -> Workflows:
        """Internal: return a new worker with the same functions, which runs up to `running_max` at a time."""
        urls, token = self._settings
        flows = Workflows(
            self._name, urls, token=token, patience_s=self._patience_s, attempts_max=self._attempts_max
        )
        flows._functions = self._functions
        flows._places = Places(running_max)
        return flows

    # --- the worker's life cycle ----------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        urls, token = self._settings
        # Separate pools for journal writes, heartbeats and calls to services, so that none delays another.
        connections = [nodes_at(LoopIo(), urls, token, TIMEOUT_S) for _ in range(3)]
        stores, renewals, others = connections
        process = f"{os.getpid()}-{secrets.token_hex(6)}"
        journal = HttpJournal(stores, renewals, self._name, process, self._patience_s)
        threads = StepThreads()
        try:
            await self.open(journal, _LoopWorld(others, threads))
        except BaseException:
            await _disconnect(connections)
            raise
        self._connections, self._threads = connections, threads
        return self

    async def __aexit__(self, *_: object) -> None:
        connections = self._connections  # another task may reopen the worker before this returns
        self._threads.close()
        try:
            await self.close()
        finally:
            await _disconnect(connections)

    async def open(self, journal: Journal, world: World) -> None:
        """Internal: start the worker with a given journal and world. Use `async with`."""
        await journal.renew((), wait=False)  # a worker without a heartbeat would lose its workflows
        if self._journal is not None:
            raise RuntimeError(f"the workflows of {self._name} run already")
        self._journal, self._world, self._is_leaving = journal, world, False
        self._renewal, self._end = asyncio.create_task(self._renew(journal)), asyncio.Lock()

    async def close(self) -> None:
        """Stop the worker, and leave its unfinished workflows to other workers or to the next start.

        Running steps get three seconds to finish. Closing it again does nothing. Leaving the `async with`
        block calls this.
        """
        async with self._end:  # concurrent callers wait until it is closed
            if self._journal is not None and self._renewal is not None:
                try:
                    await self._end_steps()
                finally:  # also if a second Ctrl-C cancels this
                    await self._leave(self._journal, self._renewal)

    async def _end_steps(self) -> None:
        self._is_leaving = True
        for execution in self._executions.values():
            execution.is_leaving = True
        with suppress(TimeoutError):
            async with asyncio.timeout(END_S_MAX):
                while busy := [self._tasks[gid] for gid, run in self._executions.items() if run.is_busy]:
                    await asyncio.wait(busy, timeout=LOOK_S)  # a step may begin to wait for a workflow

    async def _leave(self, journal: Journal, renewal: asyncio.Task[None]) -> None:
        self._journal = None  # callers that wait for a workflow must not start it again
        for wait in self._waits.values():
            wait.set()
        self._waits.clear()
        ending = [renewal, *self._replacing.values(), *self._tasks.values()]
        for task in ending:
            task.cancel()
        _, left = await asyncio.wait(ending, timeout=CANCEL_S_MAX)
        if left:  # a function in a thread may never end
            logger.warning("%d steps are abandoned at shutdown, and will be retried", len(left))
            for task in left:
                task.cancel()  # a second cancellation abandons the thread
        with suppress(TransactionError, TimeoutError):  # the heartbeat timeout has the same effect
            async with asyncio.timeout(CANCEL_S_MAX):
                await journal.leave()

    async def _renew(self, journal: Journal) -> None:
        """Send heartbeats, and resume the workflows that other workers have left."""
        while True:
            pause_s = RENEWAL_S
            try:
                self._hear(await journal.renew(self._waits, self._idle()), journal)
                pause_s = LOOK_S
            except TransactionError as error:
                logger.warning("the heartbeat to the coordinator failed: %s", error)
            except Exception:
                logger.exception("unexpected error in the heartbeat loop")
            await asyncio.sleep(pause_s)

    def _idle(self) -> list[str]:
        """Sample the workflows that wait for timers or events. An operator may have ended them."""
        idle = [gid for gid, execution in self._executions.items() if not execution.is_busy]
        return random.sample(idle, min(len(idle), IDLE_MAX))

    def _hear(self, news: News, journal: Journal) -> None:
        """Act on the response to a heartbeat: wake waiters, deliver events, and claim free workflows."""
        lost = [gid for gid in news.ended if gid in self._executions and not self._executions[gid].is_busy]
        for gid in news.ended:
            if gid in self._waits:
                self._waits.pop(gid).set()
        for gid, event in news.events:
            if gid in self._executions:
                self._executions[gid].tell(event)
        free = [] if self._is_leaving else [*news.free, *self._unsure]  # then others resume them
        self._unsure.clear()
        for gid in [*free, *lost]:
            if gid not in self._tasks:
                self._drive(gid, partial(journal.claim, gid))
            elif gid in self._executions and gid not in self._replacing:
                replacing = self._replace(gid, journal, self._tasks[gid], self._executions[gid].claim.number)
                self._replacing[gid] = asyncio.create_task(replacing)
                self._replacing[gid].add_done_callback(partial(self._replacing.pop, gid))

    async def _replace(self, gid: str, journal: Journal, task: asyncio.Task[Any], number: int) -> None:
        """Cancel a workflow's task if its claim was revoked, and replay it unless another worker owns it."""
        try:
            found = await journal.claim(gid)
            if not isinstance(found, Claim) or found.number != number:
                task.cancel()
                await asyncio.wait([task])  # a step in a thread ends first
                if (
                    isinstance(found, Claim) and gid not in self._tasks
                ):  # otherwise another caller has restarted it
                    self._drive(gid, partial(journal.claim, gid))
        except TransactionError as error:
            logger.warning("workflow %s could not be claimed, which will be retried: %s", gid, error)

    # --- workflows ------------------------------------------------------------------------------------------

    async def result(self, gid: str, function: str, arguments: str, limits: Limits) -> Ended:
        """Internal: return a workflow's outcome, and run it here if it has no owner. Use `Workflow.run`."""
        wait = WAIT.get()
        with self._places.lent(gid):
            while True:
                found, task, is_answer = await self.start(gid, function, arguments, limits)
                if isinstance(found, Claim):
                    found = await wait(_ended(task))
                if not is_answer:
                    continue
                if isinstance(found, Ended):
                    return found
                if found.trouble:
                    raise NeedsAttention(gid, found.trouble)
                if (
                    self._journal is not None
                ):  # otherwise the next request raises, since the worker has stopped
                    await wait(self._waits.setdefault(gid, asyncio.Event()).wait())

    async def start(
        self, gid: str, function: str, arguments: str, limits: Limits
    ) -> tuple[Found, asyncio.Task[Ended | Busy], bool]:
        """Internal: start a workflow unless it exists, even if the caller is cancelled. Use `Workflow.start`.

        Returns the coordinator's response, the workflow's task, and whether the response is to this request.
        """
        while True:
            is_new = gid not in self._tasks
            if is_new:
                self._drive(gid, partial(self.open_journal.begin, gid, function, arguments, limits))
            asked, task = self._asked[gid], self._tasks[gid]
            await asyncio.wait([asked])
            if not asked.cancelled() and (is_new or not asked.exception()):
                found = asked.result()
                if is_new or isinstance(found, Claim):
                    return found, task, is_new

    @property
    def open_journal(self) -> Journal:
        """Internal: the journal. Raises RuntimeError unless the worker is running."""
        if self._journal is None:
            raise RuntimeError(
                f"the workflows of {self._name} do not run: use them inside their `with` block"
            )
        return self._journal

    def _drive(self, gid: str, ask: Callable[[], Coroutine[Any, Any, Found]]) -> None:
        """Create a task that sends the request `ask`, and runs the workflow if that yields a claim."""

        async def run() -> Ended | Busy:
            try:
                found = await asked
            except (OutcomeUnknown, Unavailable):
                self._unsure.add(gid)
                raise
            try:
                return await self._execute(found) if isinstance(found, Claim) else found
            except Gone:
                return Busy()

        def forget(task: asyncio.Task[Ended | Busy]) -> None:
            del self._tasks[gid]
            self._asked.pop(gid).cancel()
            # Retrieve the exception, so that asyncio does not log it if no caller awaits the result.
            is_known = not task.cancelled() and (task.exception() or isinstance(task.result(), Ended))
            if is_known and gid in self._waits:
                self._waits.pop(gid).set()

        asked = self._asked[gid] = asyncio.create_task(ask())
        task = asyncio.create_task(run(), name=f"workflow {gid}")
        task.add_done_callback(forget)
        self._tasks[gid] = task

    async def _execute(self, claim: Claim) -> Ended:
        if self._journal is None or self._world is None:  # the worker has stopped meanwhile
            raise Gone
        execution = Execution(claim, self._journal, self._world, self._attempts_max)
        execution.is_leaving = self._is_leaving
        self._executions[claim.gid] = execution
        function = self._functions.get(claim.function)

        async def call() -> Any:
            if function is None:
                raise LookupError(f"this process has no workflow called {claim.function}")
            args, kwargs = decode_arguments(function, claim.arguments)
            return await Run(execution).call(function, *args, **kwargs)

        try:
            async with self._places.one(claim.gid):
                return await execution.run(call, result_type(function or call))
        except asyncio.CancelledError:
            if execution.rows:  # abandoned branches must end before they are compensated
                for row in execution.rows:
                    row.cancel()
                await asyncio.wait(execution.rows)
            raise
        finally:
            del self._executions[claim.gid]
            execution.branches.close()  # its thread may still wait for another workflow


async def _disconnect(connections: Sequence[Nodes]) -> None:
    for nodes in connections:
        await nodes.close()


async def _ended(task: asyncio.Task[Ended | Busy]) -> Ended | Busy:
    """Return the result of a task, which keeps running if the caller is cancelled."""
    await asyncio.wait([task])
    return Busy() if task.cancelled() else task.result()
