# The workflows of a service, in one of its processes.
#
# Each start of the program has a new id, and tells the coordinator every second that it lives. The answer
# names workflows whose process is silent; they are continued here. A workflow has at most one task in each.
# Those who want its result wait for that task, and their end does not end it.

from __future__ import annotations

import asyncio
import inspect
import json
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
from ..values import to_json
from .execution import WAIT, Execution, Gone, World
from .journal import Busy, Claim, Ended, Found, HttpJournal, Journal, Limits, News, Schedule
from .models import HasFunction, restored, restored_arguments
from .places import Places
from .run import Run
from .steps import StepThreads

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

RENEWAL_S: Final = 1.0
LOOK_S: Final = 0.1
"""The pause between two requests for news. The coordinator answers when there are some, or after a second."""
PATIENCE_S: Final = 5.0
ATTEMPTS_MAX: Final = 6
"""With the pauses between them, these take half a minute."""
IDLE_MAX: Final = 1_000
"""Idle workflows in one request for news: 40 KB."""
END_S_MAX: Final = 3.0
"""Time for steps under way when this process stops."""
CANCEL_S_MAX: Final = 1.0
"""Time for everything else to end then."""
POST_TIMEOUT_S: Final = 8.0

logger = logging.getLogger("quorumlog.workflows")


class Workflow(HasFunction, Generic[Parameters, Result]):
    """A function that continues after a crash where it was."""

    def __init__(
        self,
        flows: Workflows,
        function: Callable[Concatenate[Run, Parameters], Awaitable[Result]],
        limits: Limits,
    ) -> None:
        self._flows = flows
        self._limits = limits
        self.function = function
        """The function itself, for tests."""
        self.name = function.__name__

    def of(self, flows: Workflows) -> Workflow[Parameters, Result]:
        # Return the same among other workflows.
        return Workflow(flows, self.function, self._limits)

    def _stored(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        # Return arguments as they are stored. Raises TypeError if the function does not take them.
        inspect.signature(self.function).bind(None, *args, **kwargs)
        return to_json([args, kwargs], "an argument of a workflow")

    async def run(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        """Return the result of the workflow with the id `gid`, which runs once.

        If there is none, it begins now. Raises RolledBack if everything was undone, Stopped if an operator
        has ended it, and NeedsAttention if it cannot go on by itself. An exception of its own code comes as
        it is, if it runs in this process.
        """
        ended = await self._flows.result(gid, self.name, self._stored(args, kwargs), self._limits)
        if not ended.succeeded:
            raise (Stopped if ended.is_stopped else RolledBack)(gid, ended.text)
        result: Result = restored(self.function, json.loads(ended.text))
        return result

    async def start(self, gid: str, /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> None:
        """Begin the workflow with the id `gid`, and do not wait for its end."""
        await self._flows.start(gid, self.name, self._stored(args, kwargs), self._limits)

    async def schedule(
        self, name: str, when: Schedule, /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> None:
        """Begin this workflow whenever it is due, with ids such as NAME-2026-12-22T03:30:00Z. Repeat this at
        each start of the program: it changes nothing, or what has changed. Raises Rejected."""
        await self._flows.open_journal.schedule(
            name, when, self.name, self._stored(args, kwargs), self._limits
        )

    async def unschedule(self, name: str) -> None:
        """Begin it no more. What has begun goes on."""
        await self._flows.open_journal.unschedule(name)

    async def send(self, gid: str, event: str, value: Any = None) -> None:
        """Tell the workflow `gid` something for which it waits, or will wait, with `Run.event`. Sending the
        same again changes nothing. Raises Rejected if it has ended."""
        await self._flows.open_journal.send(gid, event, to_json(value, "an event"))

    async def cancel(self, gid: str, reason: str = "") -> None:
        """Have the workflow `gid` undone, wherever it runs. Whoever waits for it gets RolledBack. Raises
        Rejected if it has succeeded."""
        await self._flows.open_journal.cancel(gid, reason)


class _LoopWorld:
    # Implements `World` on the event loop of this process.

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
        # If this is cancelled, the thread still says something: the shield keeps its future open.
        return await asyncio.shield(asyncio.wrap_future(thread))

    async def post(self, url: str, params: Mapping[str, str], payload: str) -> Reply:
        return await self._nodes.call(url, params, payload, POST_TIMEOUT_S)


class _Decorator:
    # Makes workflows with limits.

    def __init__(self, flows: Workflows, limits: Limits) -> None:
        self._flows = flows
        self._limits = limits

    def __call__(
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]]
    ) -> Workflow[Parameters, Result]:
        return self._flows.add(function, self._limits)


class Workflows:
    """The workflows of the service `name`. All its processes have the same."""

    def __init__(
        self,
        name: str,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        patience_s: float = PATIENCE_S,
        attempts_max: int = ATTEMPTS_MAX,
    ) -> None:
        """`urls` and `token` are as for `Coordinator`.

        `patience_s`: how long this process may be silent before others continue its workflows.
        `attempts_max`: after so many failures of a step, its workflow needs attention. It is repeated all the
        same.
        """
        if patience_s < 2 * RENEWAL_S:
            raise ValueError(f"patience_s must be at least {2 * RENEWAL_S:g}: a process reports every second")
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
        """Whether this process ends, and begins no further step."""
        self._tasks: dict[str, asyncio.Task[Ended | Busy]] = {}
        """The workflows of which this process runs, or is about to."""
        self._asked: dict[str, asyncio.Task[Found]] = {}
        """What the coordinator says of them."""
        self._unsure: set[str] = set()
        """Workflows that this process may have begun: it got no answer."""
        self._executions: dict[str, Execution] = {}
        self._waits: dict[str, asyncio.Event] = {}
        """Workflows of other processes for whose end somebody waits here."""
        self._replacing: dict[str, asyncio.Task[None]] = {}
        """Workflows that this process has lost, and may have again."""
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
        """Make a workflow of a function `async def name(run, ...)`. Its arguments and its result are JSON.

        `@flows.workflow(at_once=5, per_minute=100)` sets limits for all processes together. Workflows beyond
        them wait for their turn.
        """
        if min(at_once, per_minute) < 0:
            raise ValueError("at_once and per_minute are numbers of workflows, or 0 for any number")
        decorate = _Decorator(self, Limits(at_once, per_minute))
        return decorate if function is None else decorate(function)

    def add(
        self, function: Callable[Concatenate[Run, Parameters], Awaitable[Result]], limits: Limits
    ) -> Workflow[Parameters, Result]:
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
        # Return the same workflows, as if this process had just begun. At most `running_max` run at once.
        urls, token = self._settings
        flows = Workflows(
            self._name, urls, token=token, patience_s=self._patience_s, attempts_max=self._attempts_max
        )
        flows._functions = self._functions
        flows._places = Places(running_max)
        return flows

    # --- the life of the process ----------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        urls, token = self._settings
        # For what is stored, for the news that this process lives, for other services: none delays others.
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
        connections = self._connections  # others may open it again before this ends
        self._threads.close()
        try:
            await self.close()
        finally:
            await _disconnect(connections)

    async def open(self, journal: Journal, world: World) -> None:
        # Begin to run workflows, with any journal and world: for tests.
        await journal.renew((), wait=False)  # before anything begins: a silent process loses its workflows
        if self._journal is not None:
            raise RuntimeError(f"the workflows of {self._name} run already")
        self._journal, self._world, self._is_leaving = journal, world, False
        self._renewal, self._end = asyncio.create_task(self._renew(journal)), asyncio.Lock()

    async def close(self) -> None:
        """Leave unfinished workflows to other processes, or to the next start of this program."""
        async with self._end:  # others who close it wait for that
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
        self._journal = None  # who waits for a workflow must not begin it again
        for wait in self._waits.values():
            wait.set()
        self._waits.clear()
        ending = [renewal, *self._replacing.values(), *self._tasks.values()]
        for task in ending:
            task.cancel()
        _, left = await asyncio.wait(ending, timeout=CANCEL_S_MAX)
        if left:  # a function in a thread may never end
            logger.warning("%d steps are left alone, and will be made again", len(left))
            for task in left:
                task.cancel()  # a second time: so it does not wait for its function
        with suppress(TransactionError, TimeoutError):  # they notice its silence, too
            async with asyncio.timeout(CANCEL_S_MAX):
                await journal.leave()

    async def _renew(self, journal: Journal) -> None:
        # Say every second that this process lives, and continue what others have left.
        while True:
            pause_s = RENEWAL_S
            try:
                self._hear(await journal.renew(self._waits, self._idle()), journal)
                pause_s = LOOK_S
            except TransactionError as error:
                logger.warning("the coordinator does not hear that this process lives: %s", error)
            except Exception:
                logger.exception("a fault while this process said that it lives")
            await asyncio.sleep(pause_s)

    def _idle(self) -> list[str]:
        # Return some workflows that wait here for time or events. An operator may have ended them.
        idle = [gid for gid, execution in self._executions.items() if not execution.is_busy]
        return random.sample(idle, min(len(idle), IDLE_MAX))

    def _hear(self, news: News, journal: Journal) -> None:
        lost = [gid for gid in news.ended if gid in self._executions and not self._executions[gid].is_busy]
        for gid in news.ended:
            if gid in self._waits:
                self._waits.pop(gid).set()
        for gid, event in news.events:
            if gid in self._executions:
                self._executions[gid].tell(event)
        free = [] if self._is_leaving else [*news.free, *self._unsure]  # then others continue them
        self._unsure.clear()
        for gid in [*free, *lost]:
            if gid not in self._tasks:
                self._drive(gid, partial(journal.claim, gid))
            elif gid in self._executions and gid not in self._replacing:
                replacing = self._replace(gid, journal, self._tasks[gid], self._executions[gid].claim.number)
                self._replacing[gid] = asyncio.create_task(replacing)
                self._replacing[gid].add_done_callback(partial(self._replacing.pop, gid))

    async def _replace(self, gid: str, journal: Journal, task: asyncio.Task[Any], number: int) -> None:
        # End a workflow that an operator has taken away from this process, if that is so. Begin it anew if no
        # other process has it.
        try:
            found = await journal.claim(gid)
            if not isinstance(found, Claim) or found.number != number:
                task.cancel()
                await asyncio.wait([task])  # a step in a thread ends first
                if isinstance(found, Claim) and gid not in self._tasks:  # else somebody else was faster
                    self._drive(gid, partial(journal.claim, gid))
        except TransactionError as error:
            logger.warning("workflow %s begins anew later: %s", gid, error)

    # --- workflows ------------------------------------------------------------------------------------------

    async def result(self, gid: str, function: str, arguments: str, limits: Limits) -> Ended:
        # Return how a workflow has ended, and run it if nobody does.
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
                if self._journal is not None:  # else the next request says that this process has left
                    await wait(self._waits.setdefault(gid, asyncio.Event()).wait())

    async def start(
        self, gid: str, function: str, arguments: str, limits: Limits
    ) -> tuple[Found, asyncio.Task[Ended | Busy], bool]:
        # Begin a workflow if there is none with this id, also if the caller is cancelled. Return what the
        # coordinator has said, the task that runs it, and whether that was the answer to this request.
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
        # What the coordinator keeps, while the workflows run. Raises RuntimeError otherwise.
        if self._journal is None:
            raise RuntimeError(
                f"the workflows of {self._name} do not run: use them inside their `with` block"
            )
        return self._journal

    def _drive(self, gid: str, ask: Callable[[], Coroutine[Any, Any, Found]]) -> None:
        # Run a workflow if the answer of the journal allows it.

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
            # Whoever asks for the result gets its exception. Perhaps nobody does.
            is_known = not task.cancelled() and (task.exception() or isinstance(task.result(), Ended))
            if is_known and gid in self._waits:
                self._waits.pop(gid).set()

        asked = self._asked[gid] = asyncio.create_task(ask())
        task = asyncio.create_task(run(), name=f"workflow {gid}")
        task.add_done_callback(forget)
        self._tasks[gid] = task

    async def _execute(self, claim: Claim) -> Ended:
        if self._journal is None or self._world is None:  # this process has left meanwhile
            raise Gone
        execution = Execution(claim, self._journal, self._world, self._attempts_max)
        execution.is_leaving = self._is_leaving
        self._executions[claim.gid] = execution
        function = self._functions.get(claim.function)

        async def call() -> Any:
            if function is None:
                raise LookupError(f"this process has no workflow called {claim.function}")
            args, kwargs = restored_arguments(function, *json.loads(claim.arguments))
            return await Run(execution).call(function, *args, **kwargs)

        try:
            async with self._places.one(claim.gid):
                return await execution.run(call)
        except asyncio.CancelledError:
            if execution.rows:  # the function has left them: they end before they are undone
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
    # Return the result of a task, which goes on if the caller is cancelled.
    await asyncio.wait([task])
    return Busy() if task.cancelled() else task.result()
