"""One run of a workflow with injected faults: the real `Worker`, on an in-memory coordinator."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from math import inf
from typing import Any, Final, NamedTuple, NoReturn
from unittest.mock import patch

from ..databases import Source
from ..errors import Rejected
from ..workflows import SyncWorkflows, Workflow, WorkflowClient, Workflows
from ..workflows.calls.requests import Call
from ..workflows.journal import journal
from ..workflows.runtime import background
from ..workflows.signals import Gone
from ..workflows.worker.worker import GRACE_S
from .clocks import BiasedRandom, Clocks, in_step
from .coordinator import Coordinator
from .faults import Fault, Injector
from .io_loop import IoLoop, WaitsForever
from .process import Process
from .records import Record
from .relay import outbox_clock
from .renaming import Renaming
from .world import Service, SimulatedWorld

GID: Final = "test-1"
DOWNTIME_S: Final = 43_139.7
"""The time from a crash to the next worker. Half a day less a minute changes the hour, minute and second,
which exposes code that branches on the clock."""


class Setup(NamedTuple):
    """What all runs of a test have in common."""

    workflow: Workflow[..., Any]
    start: Call | Callable[[], object]
    """The request that starts it, or the function of the test that does."""
    services: Mapping[str, Service]
    events: Mapping[str, str]
    """As JSON, by name."""
    messages: Sequence[tuple[str, str]]
    """The name of each, and its value as JSON."""
    workers: Sequence[Workflows]
    """Those of other services."""
    rounds: int | None
    outbox: Source | None
    is_saga: bool
    successor: Workflow[..., Any] | None = None
    """The workflow after a deploy."""


class Simulation:
    """Runs a workflow and its children to their end, in a new process after each crash or deploy."""

    def __init__(self, loop: IoLoop, setup: Setup, faults: Iterable[Fault]) -> None:
        self.loop = loop
        self.setup = setup
        self.gid = ""
        """The id of the workflow under test, once that has begun."""
        self.world = SimulatedWorld(loop, setup.services, self.give_up)
        self.clocks = Clocks(self.world.unix_s)
        self.coordinator = Coordinator(self.world.unix_ms, self._on_start, setup.rounds or inf)
        self.injector = Injector(faults, crash=lambda: self._process.kill(), cancel=self._cancel)
        self.context = copy_context()
        self._process = Process(self)
        self._patches = ExitStack()
        self._error: Exception | None = None

    def run(self) -> Record:
        """Return the workflow as it is at the end, or raise whatever keeps it from ending."""
        with self._patches:
            self._patch()
            try:
                try:
                    self.loop.run(self._run())
                except WaitsForever:
                    if not self._is_idle():
                        raise
                self.loop.run(self._make_late_calls())
            except WaitsForever as error:
                for note in self._explain_wait():
                    error.add_note(note)
                raise
            finally:
                self.loop.run(self._process.end())
        if not self.gid:
            raise AssertionError(
                f"the workflow {self.setup.workflow.name} has not begun. `start` must commit its start in the"
                " database `outbox`, or start it with a client"
            )
        return self.coordinator.records[self.gid]

    def _patch(self) -> None:
        """Redirect the library to this simulation, and give the workflow's module fake clocks."""
        for owner, name, substitute in (
            (Workflows, "worker", property(lambda flows: self._process.worker_of(flows))),
            (WorkflowClient, "client", property(lambda client: self._process.client_of(client))),
            (SyncWorkflows, "opened", lambda flows, context=None: flows._flows),
            (background, "begin", self.world.run_for_thread),
            (journal, "TIMER_S_MAX", inf),  # clocks do not drift here
            (time, "sleep", self.world.sleep),
        ):
            self._patches.enter_context(patch.object(owner, name, substitute))
        if self.setup.outbox is not None:
            self._patches.enter_context(outbox_clock(self.loop.time))
        for workflow in filter(None, (self.setup.workflow, self.setup.successor)):
            names = getattr(inspect.unwrap(workflow.function), "__globals__", {})
            self._patches.enter_context(self.clocks.replacing(names))

    async def _run(self) -> None:
        services, crashes = [self.setup.workflow._flows, *self.setup.workers], 0
        if callable(self.setup.start):
            with self.in_step("`start`"):
                await self.world.call(self.setup.start)
        while not await self._process.run(self._work(services)):
            if self._error is not None:
                raise self._error
            await self._process.end()
            services = [*self._process.workers]
            if self.setup.successor is None:
                await asyncio.sleep(DOWNTIME_S)
                self.injector.trace.append("    another worker resumes half a day later")
                crashes += 1
                self.clocks.random_source = BiasedRandom(crashes)
            else:
                services[0] = self._deploy(self.setup.successor)
            self._process = Process(self)

    async def _work(self, services: Sequence[Workflows]) -> None:
        """Start the workers, and wait for the workflow and all that it starts."""
        worker, *_ = map(self._process.worker_of, services)
        relay = self._process.relay
        if relay is not None:
            asyncio.create_task(relay.run())  # noqa: RUF006 - it ends with its process
        if isinstance(self.setup.start, Call) and not self.gid:
            await worker.start(self.setup.start)
        await self.coordinator.until(lambda: not self._unfinished())
        while relay is not None and (self._unfinished() or not relay.is_idle.is_set()):
            await relay.is_idle.wait()
            await self.coordinator.until(lambda: not self._unfinished())
        if self._process.steps:  # the losers of a race may outlive their workflow
            await asyncio.wait(self._process.steps, timeout=GRACE_S)

    def _deploy(self, successor: Workflow[..., Any]) -> Workflows:
        """Make the journals look as if the old code had been in the modules of the new. Return its worker."""
        renaming = Renaming.between(self.setup.workflow.function, successor.function)
        for record in self.coordinator.records.values():
            record.entries = [*map(renaming.entry, record.entries)]
        self._patches.enter_context(renaming.hiding_old_refusals())
        self.injector.trace.append("    the new code takes over")
        return successor._flows

    async def _make_late_calls(self) -> None:
        for name, action in self.injector.late.items():
            self.injector.trace.append(f"    {name} arrives only now")
            with suppress(Exception), self.in_step(name):  # the caller is gone
                await action()

    def _on_start(self, gid: str) -> None:
        """Recognize the workflow under test, and give each new one the events and messages of the test."""
        record, workflow = self.coordinator.records[gid], self.setup.workflow
        is_tested = (record.service, record.run.function) == (
            workflow._flows._settings.service,
            workflow.name,
        )
        if not self.gid and (is_tested if callable(self.setup.start) else gid == GID):
            self.gid = gid
        self._process.wake_relay()
        for name, data in self.setup.events.items():
            self.coordinator.send(gid, name, data)
        for number, (name, data) in enumerate(self.setup.messages):
            self.coordinator.send_message(gid, name, f"test message {number}", data)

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
        with suppress(Rejected):  # it has succeeded, or not begun
            self.coordinator.cancel(self.gid, "injected by the test")

    # --- workflows that do not end --------------------------------------------------------------------------

    def _unfinished(self) -> list[Record]:
        """Return the workflows that must still end. Those of a service without a worker need not."""
        services = {flows._settings.service for flows in self._process.workers}
        return [
            record
            for record in self.coordinator.records.values()
            if record.service in services
            and not (record.has_ended or self.coordinator.has_run_its_rounds(record))
        ]

    def _is_idle(self) -> bool:
        """Return whether the test is of endless workflows, and they only wait for further messages."""
        is_endless = self.setup.rounds is not None and not self._process.steps
        return is_endless and all(
            any(record.open_waits()) and not record.attention and not record.run.is_aborting
            for record in self._unfinished()
        )

    def _explain_wait(self) -> Iterator[str]:
        """Yield what the unfinished workflows are known to wait for."""
        defined = {
            (flows._settings.service, name) for flows in self._process.workers for name in flows._functions
        }
        for record in (each for each in self.coordinator.records.values() if not each.has_ended):
            subject = "It" if record.gid == self.gid else f"Workflow {record.gid}"
            for kind, name in dict.fromkeys(record.open_waits()):
                if kind == "event":
                    yield f"{subject} waits for the event {name}, which is not in `events`."
                else:
                    yield (
                        f"{subject} waits for a message {name}, and `messages` has no further one. If it"
                        " never ends, pass `rounds`."
                    )
            if record.run.lock_wait:
                yield f"{subject} waits for the lock of {' and '.join(self.coordinator.ahead_of(record))}."
            if (record.service, record.run.function) not in defined:
                yield (
                    f"No worker of {record.service} has a workflow called {record.run.function}. Other"
                    " services run only if they are in `workers`."
                )
            if record.attention:
                yield f"{subject} needs attention: {record.attention}."
