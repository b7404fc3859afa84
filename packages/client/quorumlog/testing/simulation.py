"""One run of a workflow with injected faults: the real `Worker`, on an in-memory coordinator."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, NoReturn
from unittest.mock import patch

from ..errors import Rejected, Unavailable
from ..http import Reply
from ..workflows import SyncWorkflows, Workflows, background, journal
from ..workflows.attempts import Attempts
from ..workflows.connection import Answer
from ..workflows.execution import Execution
from ..workflows.journal import Ended
from ..workflows.scopes import Operation
from ..workflows.service_client import Call
from ..workflows.signals import Gone
from ..workflows.worker import GRACE_S, Worker
from .clocks import BiasedRandom, Clocks, in_step
from .coordinator import Coordinator
from .faults import Action, Event, Fault, Injector, Kind, writes_of
from .io_loop import IoLoop
from .world import Service, SimulatedWorld

GID: Final = "test-1"
DOWNTIME_S: Final = 43_139.7
"""The time from a crash to the next worker. Half a day less a minute changes the hour, minute and second,
which exposes code that branches on the clock."""
FAILURES_MAX: Final = 8
"""Failures of one step after which a run is given up. Injected faults cause fewer."""


class Simulation:
    """Runs a workflow and its children to their end, in a new process after each crash."""

    def __init__(
        self,
        loop: IoLoop,
        faults: Iterable[Fault],
        services: Mapping[str, Service],
        events: Mapping[str, str],
        *,
        is_saga: bool,
    ) -> None:
        """`events` are JSON, by name."""
        self.loop = loop
        self.is_saga = is_saga
        self.world = SimulatedWorld(loop, services, self.give_up)
        self.clocks = Clocks(self.world.unix_s)
        self.coordinator = Coordinator(self.world.unix_ms, events)
        self.injector = Injector(faults, crash=lambda: self._process.kill(), cancel=self._cancel)
        self.context = copy_context()
        self._process = _Process(self)
        self._error: Exception | None = None

    def run(self, flows: Workflows, call: Call) -> Ended:
        """Return the outcome of a workflow of `flows`, or raise whatever keeps it from ending."""
        with (
            patch.object(Workflows, "worker", property(lambda flows: self._process.worker_of(flows))),
            patch.object(SyncWorkflows, "opened", lambda flows, context=None: flows._flows),
            patch.object(background, "begin", self.world.run_for_thread),
            patch.object(journal, "TIMER_S_MAX", inf),  # clocks do not drift here
        ):
            try:
                return self.loop.run(self._run(flows, call))
            finally:
                self.loop.run(self._process.end())

    async def _run(self, flows: Workflows, call: Call) -> Ended:
        crashes = 0
        while (ended := await self._process.run(flows, call)) is None:
            if self._error is not None:
                raise self._error
            await self._process.end()
            await asyncio.sleep(DOWNTIME_S)
            self.injector.trace.append("    another worker resumes half a day later")
            crashes += 1
            self.clocks.random_source = BiasedRandom(crashes)
            crashed, self._process = self._process, _Process(self)
            for each in crashed.workers:
                self._process.worker_of(each)
        for name, action in self.injector.late.items():
            self.injector.trace.append(f"    {name} arrives only now")
            with suppress(Exception), self.in_step(name):  # the caller is gone
                await action()
        return ended

    @contextmanager
    def in_step(self, name: str) -> Iterator[None]:
        """Allow the block to read clocks and to await real I/O."""
        token = in_step.set(True)
        try:
            with self.loop.calling(f"the step {name}"):
                yield
        finally:
            with suppress(ValueError):  # the garbage collector closes an abandoned coroutine in any context
                in_step.reset(token)

    def fail(self, error: Exception) -> None:
        """End the run with an error."""
        self._error = self._error or error
        self._process.kill()

    def give_up(self, why: str) -> NoReturn:
        """End the run, because the workflow cannot finish for a reason other than an injected fault."""
        error = AssertionError(why)
        error.__cause__ = self.injector.failure
        self.fail(error)
        raise Gone

    def _cancel(self) -> None:
        with suppress(Rejected):  # it has succeeded
            self.coordinator.cancel(GID, "injected by the test")

    def explain_wait(self) -> Iterator[str]:
        """Yield what the unfinished workflows are known to wait for."""
        unfinished = [record for record in self.coordinator.records.values() if not record.ended]
        names = {
            entry["name"]: None
            for record in unfinished
            for entry in record.entries
            if entry["kind"] == "wait" and "timer" not in entry and entry["name"] not in record.events
        }
        if names:
            yield f"It waits for the event {' and '.join(names)}, which is not in `events`."
        yield from (f"It needs attention: {record.attention}." for record in unfinished if record.attention)


class _Process:
    """A simulated process, with a worker for each `Workflows` that it uses. It is also their `Transport`."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.workers: dict[Workflows, Worker] = {}
        self.steps: set[asyncio.Task[Any]] = set()
        """The tasks of the steps that are running."""
        self._coordinator = simulation.coordinator
        self._killed = simulation.loop.create_future()
        self._worker_ids: set[str] = set()

    def worker_of(self, flows: Workflows) -> Worker:
        """Return the worker of a service, after starting it if necessary."""
        if flows not in self.workers:
            context = self.simulation.context
            settings = flows._settings._replace(attempts_max=FAILURES_MAX)
            worker = self.workers[flows] = Worker(settings, self, self.simulation.world, context)
            worker.execution_class = partial(_Observed, self)  # type: ignore[assignment]
            asyncio.create_task(self._open(worker), context=context.copy())  # noqa: RUF006
        return self.workers[flows]

    async def _open(self, worker: Worker) -> None:
        with suppress(Unavailable):  # the process has crashed
            await worker.open()

    async def run(self, flows: Workflows, call: Call) -> Ended | None:
        """Run a workflow and all that it starts. Return its outcome; None if this process is killed."""

        async def run_all() -> Ended:
            ended = await self.worker_of(flows).outcome(call)
            await self._coordinator.until_all_have_ended()
            if self.steps:  # the losers of a race may outlive their workflow
                await asyncio.wait(self.steps, timeout=GRACE_S)
            return ended

        running = asyncio.create_task(run_all())
        running.add_done_callback(lambda _: running.cancelled() or running.exception())
        await asyncio.wait([running, self._killed], return_when=asyncio.FIRST_COMPLETED)
        return None if self._killed.done() else running.result()

    def kill(self) -> None:
        """Store nothing more and begin no further step. Running steps are cancelled, so they roll back."""
        if not self._killed.done():
            self._killed.set_result(None)
            for worker in self.workers.values():
                for execution in [*worker.executions.values()]:
                    execution.abandon()

    async def end(self) -> None:
        """Kill the process, wait until nothing of it is left, and end its leases."""
        self.kill()
        for worker in [*self.workers.values()]:
            await worker.close()
        await self.simulation.loop.cancel_tasks()
        for worker_id in self._worker_ids:
            self._coordinator.leave(worker_id)

    def reach(self, event: Event) -> Kind | None:
        """Record an event, and return the fault that is due there. Raises Gone if the process is dead."""
        self.simulation.loop.note_progress()
        kind = None if self._killed.done() else self.simulation.injector.reach(event)
        if self._killed.done():
            raise Gone
        return kind

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        with suppress(Gone):
            if not self._killed.done():
                return Reply(200, json.dumps(await self._answer(route, json.loads(body))))
        raise Unavailable(gid, "the worker has crashed")

    async def close(self) -> None:
        pass

    async def _answer(self, route: str, request: Answer) -> Answer:
        service, worker = request["service"], request["process"]
        self._worker_ids.add(worker)
        if route == "poll":
            return await self._coordinator.poll(service, worker, request)
        if route == "batch":
            return {"answers": [self._command(service, worker, each) for each in request["commands"]]}
        with suppress(Rejected):  # the other workflow may be one that the test does not run
            if route == "send":
                self._coordinator.send(request["gid"], request["event"], request["data"])
            elif route == "cancel":
                self._coordinator.cancel(request["gid"], request["data"])
        return {}

    def _command(self, service: str, worker: str, command: Answer) -> Answer:
        if f"{FAILURES_MAX} failures in a row" in command.get("attention", ""):
            self.simulation.give_up(command["attention"])
        writes = [*writes_of(command)]
        for what, step_id in writes:
            self.reach(Event(f"{what} is sent to the journal", step_id))
        answer = self._coordinator.command(service, worker, command)
        for what, step_id in writes:
            self.reach(Event(f"{what} is stored", step_id))
        return answer


class _Observed(Execution):
    """An execution whose steps meet the injected faults."""

    def __init__(self, process: _Process, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._process = process
        self._simulation = process.simulation

    async def run(self, *arguments: Any) -> Ended:
        try:
            return await super().run(*arguments)
        except Exception as error:  # it has halted, and nobody may be waiting for it
            self._simulation.fail(error)
            raise Gone from None

    def start(self, operation: Operation) -> None:
        operation.may_have_run |= self._simulation.is_saga  # a saga also compensates a step that has refused
        super().start(operation)

    def attempt(self, attempts: Attempts, action: Action) -> Awaitable[Any]:
        return action() if attempts.only_waits else self._attempt(attempts, action)

    async def _attempt(self, attempts: Attempts, action: Action) -> Any:
        entry, injector, reach = attempts.operation.entry, self._simulation.injector, self._process.reach
        name = f"{entry.undo} (compensation)" if attempts.is_undo else entry.name
        is_call = not attempts.is_undo and entry.type in ("step", "transaction", "post")
        step_id = f"{self.gid}/{entry.id}"
        begins = Event(f"{name} begins", step_id, is_step=is_call, is_sent=is_call and entry.type == "post")
        injector.before_step(name, reach(begins), action)
        self._process.steps.add(attempts.task)
        try:
            with self._simulation.in_step(name):
                result = await action()
        except Exception as error:
            injector.note_failure(name, error)
            raise
        finally:
            self._process.steps.discard(attempts.task)
        injector.after_step(reach(Event(f"{name} is done", step_id, is_finished=is_call)))
        return result
