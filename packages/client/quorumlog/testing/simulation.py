"""One run of a workflow with injected faults: the real `Worker`, on an in-memory coordinator.

`Renaming` lets a deploy's old and new code live in different modules of one process. A journal records the
module of each step function and exception. In production, the new code replaces the old under the same name.
A test imports both, so a replay would otherwise treat `old.pay` and `new.pay` as different steps.
"""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, NoReturn
from unittest.mock import patch

from ..barrier import Barrier
from ..databases import Database
from ..errors import Refused, Rejected, RolledBack
from ..outbox import table
from ..workflows import SyncWorkflows, Workflow, WorkflowClient, Workflows
from ..workflows.calls.requests import Call
from ..workflows.calls.service_client import ServiceClient
from ..workflows.journal import journal
from ..workflows.runtime import background
from ..workflows.signals import Gone
from ..workflows.worker.worker import GRACE_S
from . import io_loop
from .coordinator import Coordinator, Record
from .environment import IN_START, BiasedRandom, Clocks, SimulatedEnvironment, in_step
from .faults import Fault, Injector
from .io_loop import IoLoop, WaitsForever
from .process import Process
from .relay import database_name, outbox_clock
from .renaming import Renaming
from .services import Network, Services

GID: Final = "test-1"
DOWNTIME_S: Final = 43_139.7
"""The delay between a crash and the next worker. Just under half a day changes the hour, minute and second,
which exposes code that branches on the clock."""


class Setup(NamedTuple):
    """The configuration shared by all runs of a test."""

    workflow: Workflow[..., Any] | None
    """None if only `start` and its messages are tested."""
    start: Call | Callable[[], object]
    """The request or test function that starts the workflow."""
    services: Services
    events: Mapping[str, Mapping[str, str]]
    """The request for each event, by its name."""
    messages: Sequence[Mapping[str, str]]
    """The request for each message."""
    workers: Sequence[Workflows]
    """The workers of other services."""
    rounds: int | None
    is_strict: bool
    """Whether an undeliverable message fails the test."""
    is_saga: bool = False
    successor: Workflow[..., Any] | None = None
    """The workflow after a deploy."""


class Simulation:
    """Runs a workflow and its children to completion, in a new process after each crash or deploy."""

    def __init__(self, loop: IoLoop, setup: Setup, faults: Sequence[Fault]) -> None:
        self.loop = loop
        self.setup = setup
        self.gid = ""
        """The id of the workflow under test, once it has started."""
        self.undeliverable: set[str] = set()
        """The reasons why messages were undeliverable, if the test allows that."""
        self.has_diverged = False
        """Whether a workflow has halted because its replay differed from its journal."""
        self.outboxes_written: set[str] = set()
        self.outboxes_polled: set[str] = set()
        """The names of the databases whose outboxes were written to and polled."""
        self.environment = SimulatedEnvironment(loop)
        self.network = Network(self)
        self.clocks = Clocks(self.environment.unix_s)
        self.coordinator = Coordinator(self.environment.unix_ms, self._on_start, setup.rounds or inf)
        self.injector = Injector(faults, crash=lambda: self._process.kill(), cancel=self._cancel)
        self.context = copy_context()
        self.outside = Process(self)
        """The process that runs `start`. It has only clients and never crashes."""
        self._process = Process(self)
        self._flows = [*([setup.workflow._flows] if setup.workflow else []), *setup.workers]
        """The services whose workers each process starts."""
        self._has_faults = bool(faults)
        self._start_yielded = asyncio.Event()
        """Set once `start` returns or first waits. The workers do not start until then."""
        self._has_new_messages = False
        self._start_call = io_loop.Call("`start`", outlives_crashes=True)
        self._patches = ExitStack()
        self._error: Exception | None = None

    def run(self) -> Record | None:
        """Return the workflow's final record, or raise the error that prevents it from finishing."""
        with self.running():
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
        self._check_messages()
        if self.setup.workflow is None:
            return None
        if not self.gid:
            raise AssertionError(
                f"the workflow {self.setup.workflow.name} never started. `start` must commit a start to the"
                " `outbox` database, or use a client"
            )
        return self.coordinator.records[self.gid]

    def _check_messages(self) -> None:
        """Raise AssertionError if a message was undeliverable, unless the test allows that."""
        for name in sorted(self.outboxes_written - self.outboxes_polled):
            self.record_undeliverable(
                f"no relay delivers the messages in the database {name}: pass it as `outbox`"
            )
        if self._error is not None:
            raise self._error
        for name, result in self._process.relay.stuck.values() if self.setup.is_strict else ():
            raise AssertionError(f"{name} is stuck in the outbox: {result.reason}") from result.error

    @contextmanager
    def running(self) -> Iterator[None]:
        """Redirect the library to this simulation, and give the workflow's module fake clocks."""
        with self._patches:
            for owner, name, substitute in (
                (Workflows, "worker", property(self._get_worker)),
                (WorkflowClient, "client", property(self._get_client)),
                (SyncWorkflows, "opened", lambda flows, context=None: flows._flows),
                (background, "begin", self.environment.run_for_thread),
                (journal, "TIMER_S_MAX", inf),  # clocks do not drift here
                (table, "insert", partial(self._add_messages, table.insert)),
                (time, "sleep", self.environment.sleep),
                (self.loop, "on_idle", self._on_idle),
            ):
                self._patches.enter_context(patch.object(owner, name, substitute))
            if self.setup.services.relays:
                self._patches.enter_context(outbox_clock(self.loop.time))
            for workflow in filter(None, (self.setup.workflow, self.setup.successor)):
                names = getattr(inspect.unwrap(workflow.function), "__globals__", {})
                self._patches.enter_context(self.clocks.patch_globals(names))
            try:
                yield
            finally:
                self.loop.run(self._end())

    async def _end(self) -> None:
        self._process.kill()
        await self.outside.close_clients()
        await self._process.end()

    def _get_worker(self, flows: Workflows) -> ServiceClient:
        """Return a service's worker. Workers that the test did not list start on first use."""
        if self.setup.successor and flows._settings.service == self._flows[0]._settings.service:
            flows = self._flows[0]  # the version that is deployed now
        if flows not in self._flows:
            self._flows.append(flows)
            if IN_START.get() and self._process.workers:
                self.loop.call_soon(self._process.get_worker, flows, context=self.context)
        if IN_START.get():
            return self.outside.get_client(flows, flows._settings.service, flows._settings.cluster)
        return self._process.get_worker(flows)

    def _get_client(self, client: WorkflowClient) -> ServiceClient:
        process = self.outside if IN_START.get() else self._process
        return process.get_client(client, client.name, client._cluster)

    async def _add_messages(
        self, insert: Callable[..., Awaitable[None]], database: Database, rows: Sequence[Mapping[str, Any]]
    ) -> None:
        self._has_new_messages |= IN_START.get()
        await insert(database, rows)
        self.outboxes_written.add(await database_name(database))

    def _on_idle(self) -> bool:
        """Before the clock advances, let the workers and the relay pick up the effects of `start`."""
        has_work = self._has_new_messages or not self._start_yielded.is_set()
        if has_work:
            self._has_new_messages = False
            self._start_yielded.set()
            self._process.relay.wake()
        return has_work

    async def _run(self) -> None:
        start, crashes = self.loop.create_task(self._start(), context=self._start_context()), 0
        try:
            await self._start_yielded.wait()
            while not await self._process.run(self._work(start)) and self._error is None:
                await self._process.end()
                if self.setup.successor is None:
                    await asyncio.sleep(DOWNTIME_S)
                    self.injector.trace.append("    another worker resumes half a day later")
                    crashes += 1
                    self.clocks.random_source = BiasedRandom(crashes)
                else:
                    self._flows[0] = self._deploy(self.setup.successor)
                self._process = Process(self)
        finally:
            start.cancel()
        if self._error is not None:
            raise self._error

    def _start_context(self) -> Context:
        context = self._start_call.bind_context(self.context)
        context.run(IN_START.set, True)
        context.run(in_step.set, True)
        return context

    async def _start(self) -> None:
        try:
            if callable(self.setup.start):
                with self.loop.calling(self._start_call):
                    await self.environment.call(self.setup.start)
        except Exception as error:
            # A fault may have ended the workflow early or delayed its start.
            if not (self._has_faults and isinstance(error, Rejected | RolledBack)):
                self.fail(error)
        finally:
            self._start_yielded.set()
            self._process.relay.wake()

    async def _work(self, start: asyncio.Task[None]) -> None:
        """Start the workers, and wait for `start` and all workflows and messages to finish."""
        if self._error is not None:  # `start` failed while no process was alive
            return
        workers, relay = [*map(self._process.get_worker, self._flows)], self._process.relay
        asyncio.create_task(relay.run())  # noqa: RUF006 - it ends with its process
        if isinstance(self.setup.start, Call) and not self.gid:
            await workers[0].start(self.setup.start)
        await asyncio.wait([start])
        while self._unfinished() or not relay.is_idle.is_set():
            await self.coordinator.until(lambda: not self._unfinished())
            await relay.is_idle.wait()
        if self._process.steps:  # the losers of a race may outlive their workflow
            await asyncio.wait(self._process.steps, timeout=GRACE_S)
            await relay.is_idle.wait()

    def _deploy(self, successor: Workflow[..., Any]) -> Workflows:
        """Rewrite the journals to use the new code's module names, and return the new worker."""
        assert self.setup.workflow is not None
        renaming = Renaming.between(self.setup.workflow.function, successor.function)
        for record in self.coordinator.records.values():
            record.entries = [*map(renaming.entry, record.entries)]
        self._patches.enter_context(renaming.hide_old_refusals())
        self.injector.trace.append("    the new code takes over")
        return successor._flows

    async def _make_late_calls(self) -> None:
        """Deliver the delayed calls. Their retries were refused, so a barrier refuses them too."""
        for name, action in self.injector.late.items():
            self.injector.trace.append(f"    {name} finally arrives")
            refusing = patch.object(Barrier, "call_on", side_effect=Refused("refusal injected by the test"))
            with suppress(Exception), self.in_step(name), refusing:  # the caller is gone
                await action()

    def _on_start(self, gid: str) -> None:
        """Identify the workflow under test, and send the test's events and messages to each new workflow."""
        record, workflow = self.coordinator.records[gid], self.setup.workflow
        is_tested = workflow is not None and (record.service, record.run.function) == (
            workflow._flows._settings.service,
            workflow.name,
        )
        if not self.gid and (is_tested if callable(self.setup.start) else gid == GID):
            self.gid = gid
        self._process.relay.wake()
        for event in self.setup.events.values():
            self.coordinator.send(gid, event)
        for number, message in enumerate(self.setup.messages):
            self.coordinator.send_message(gid, {**message, "message_id": f"test message {number}"})

    @contextmanager
    def in_step(self, name: str) -> Iterator[None]:
        """Allow the block to read clocks and to await real I/O."""
        token = in_step.set(True)
        try:
            with self.loop.calling(f"the step {name}"):
                yield
        finally:
            with suppress(ValueError):  # the garbage collector may run this in a different context
                in_step.reset(token)

    def fail(self, error: Exception) -> None:
        self._error = self._error or error
        self._process.kill()

    def give_up(self, reason: str) -> NoReturn:
        """Abort the run because the workflow cannot finish, for a reason other than an injected fault."""
        error = AssertionError(reason)
        error.__cause__ = self.injector.failure
        self.fail(error)
        raise Gone

    def record_undeliverable(self, reason: str) -> None:
        """Record an undeliverable message. This fails the run unless the test allows it."""
        if self.setup.is_strict:
            self.fail(AssertionError(reason))
        else:
            self.undeliverable.add(reason)

    def _cancel(self) -> None:
        with suppress(Rejected):  # the workflow already succeeded, or has not started
            self.coordinator.cancel(self.gid, "injected by the test")

    # --- workflows that do not end --------------------------------------------------------------------------

    def _unfinished(self) -> list[Record]:
        """Return the workflows that still have to finish, ignoring services without a worker."""
        services = {flows._settings.service for flows in self._process.workers}
        return [
            record
            for record in self.coordinator.records.values()
            if record.service in services
            and not (record.has_ended or self.coordinator.reached_round_limit(record))
        ]

    def _is_idle(self) -> bool:
        """Return whether the test allows endless workflows and all of them are only waiting for messages."""
        is_endless = self.setup.rounds is not None and not self._process.steps
        return is_endless and all(
            any(record.open_waits()) and not record.attention and not record.run.is_aborting
            for record in self._unfinished()
        )

    def _explain_wait(self) -> Iterator[str]:
        """Yield a note for each known reason why an unfinished workflow is waiting."""
        defined = {
            (flows._settings.service, name) for flows in self._process.workers for name in flows._functions
        }
        for record in (stored for stored in self.coordinator.records.values() if not stored.has_ended):
            subject = "It" if record.gid == self.gid else f"Workflow {record.gid}"
            for kind, name in dict.fromkeys(record.open_waits()):
                if kind == "event":
                    yield f"{subject} waits for the event {name}, which is not in `events`."
                else:
                    yield (
                        f"{subject} waits for a message {name}, and `messages` has none left. If it"
                        " never ends, pass `rounds`."
                    )
            if record.run.lock_wait:
                yield f"{subject} waits for a lock held by {' and '.join(self.coordinator.ahead_of(record))}."
            if (record.service, record.run.function) not in defined:
                yield (
                    f"No worker of {record.service} has a workflow called {record.run.function}. Other"
                    " services run only if they are in `workers`."
                )
            if record.attention:
                yield f"{subject} needs attention: {record.attention}."
