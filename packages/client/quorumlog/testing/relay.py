"""A simulated relay: the real poller and transports, on the test's own outbox tables.

Each delivery has two events: the message is claimed, and it is delivered. The relay can crash at both, which
leaves a lease in the table, and at the second its response can be lost.

A real relay polls forever, so a run would never be idle. This one polls when a step has ended or a workflow
has begun, when `start` has added a message, and when a retry or a lease is due.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, TypeVar
from unittest.mock import patch

from .._protocol.redaction import redact_url
from .._protocol.trace_context import TraceContext, trace_fields
from ..databases import Database, transact
from ..errors import Rejected
from ..http import Reply
from ..outbox import table
from ..outbox.brokers.workflows import MESSAGE_URL, START_URL, START_WITH_FINGERPRINT_URL, WorkflowRequests
from ..outbox.destinations import BROKERS
from ..outbox.names import consumer_of
from ..outbox.relay import partitions, poller, scanner
from ..outbox.relay.leases import next_state
from ..outbox.results import SUCCESS, AttemptResult, Verdict, failed
from ..outbox.table import ASKING, REVERSING, Message
from ..tls import TlsFiles
from ..workflows.signals import Gone
from .faults import Event
from .outboxes import POLL_S, TIMEOUT_S, Outbox, database_name

if TYPE_CHECKING:
    from .process import Process

Result = TypeVar("Result")

FAILURES_MAX: Final = 3
"""After this many failures of a message while nothing else happens, the run does not wait for it."""


@contextmanager
def outbox_clock(seconds: Callable[[], float]) -> Iterator[None]:
    """Give the outbox a virtual clock. It begins at the real time, so that existing rows are due."""
    began_ns = (table.now_ms() + 1) * 1_000_000
    clock = SimpleNamespace(monotonic=seconds, time_ns=lambda: began_ns + round(seconds() * 1e9))
    with ExitStack() as patches:
        for module in (table, scanner, poller, partitions):
            patches.enter_context(patch.object(module, "time", clock))
        yield


class _Crash(Exception):
    """The relay crashes, and the workers go on."""


class SimulatedRelay:
    """The relays and consumers of one process. They take turns, so that runs are deterministic."""

    def __init__(self, process: Process) -> None:
        self.is_idle = asyncio.Event()
        """Set while it has nothing left to deliver."""
        self.stuck: dict[str, tuple[str, AttemptResult]] = {}
        """The name and the last result of each undelivered message, by id. Not of those to workflows."""
        self.using_database = asyncio.Lock()
        """A crash waits for this, since a driver that is cancelled may leave its connection broken."""
        self._process = process
        self._simulation = process.simulation
        self._services = process.simulation.setup.services
        self._is_woken = asyncio.Event()
        self._attempts_left: dict[str, int] = {}
        self._workflows = WorkflowRequests("http://simulated", "", TlsFiles(), TIMEOUT_S)
        self._workflows._nodes = self  # type: ignore[assignment]

    def wake(self) -> None:
        """Look at the tables again: they may have new messages, or rejected ones may be accepted now."""
        self._attempts_left.clear()
        self.is_idle.clear()
        self._is_woken.set()

    async def run(self) -> None:
        """Deliver messages until the process ends."""
        with suppress(Gone):
            while True:
                try:
                    await self._work([(each, each.poller()) for each in self._services.relays])
                except _Crash:
                    self._simulation.injector.trace.append("    another relay takes over")
                except Exception as error:
                    self._simulation.fail(error)
                    return

    async def _work(self, pollers: Sequence[tuple[Outbox, poller.Poller]]) -> None:
        for outbox, _ in pollers:
            name = await self._use(outbox, partial(transact, body=database_name))
            self._simulation.outboxes_polled.add(name)
        while True:
            self._is_woken.clear()
            has_claimed = False
            for outbox, polls in pollers:
                for message in await self._use(outbox, partial(polls.poll, claims=True)):
                    polls.finish(
                        message := outbox.with_settings(message), await self._attempt(outbox, message)
                    )
                    has_claimed = True
            if not has_claimed:
                due_s = await self._next_due_s()
                if due_s is None and not self._is_woken.is_set():
                    self.is_idle.set()
                with suppress(TimeoutError):
                    async with asyncio.timeout(due_s):
                        await self._is_woken.wait()

    async def _use(self, outbox: Outbox, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Result:
        async with self.using_database:
            if self._process.killed.done():
                raise Gone
            with self._simulation.loop.calling("the relay's database"):
                return await outbox.use(body)

    async def _next_due_s(self) -> float | None:
        """Return the time until the next attempt that is worth waiting for; None if there is none."""
        due = [
            due_ms
            for outbox in self._services.relays
            for message_id, due_ms in await self._use(outbox, outbox.next_messages)
            if self._attempts_left.get(message_id, 1) > 0
        ]
        return max(min(due) - table.now_ms(), 0) / 1000 + POLL_S if due else None

    async def _attempt(self, outbox: Outbox, message: Message) -> AttemptResult:
        name, injector = _name_of(message), self._simulation.injector
        self._reach(Event(f"the relay has claimed {name}", "", is_relay=True))
        result = await self._deliver(outbox, message)
        self.stuck.pop(message.id, None)
        if result.verdict is not Verdict.SUCCEEDED:
            attempts = FAILURES_MAX + (message.failures_max if message.is_reversible else 0)
            is_same_state = next_state(message, result) == message.state
            left = self._attempts_left.get(message.id, attempts) - 1
            self._attempts_left[message.id] = left if is_same_state else FAILURES_MAX
            if not message.url.startswith("workflow://"):  # such a message may rightly come too late
                self.stuck[message.id] = name, result
            injector.trace.append(f"    {name} stays in the outbox: {result.reason}")
            return result
        try:
            self._reach(Event(f"the relay has delivered {name}", "", is_relay=True, is_finished=True))
        except ConnectionError as error:
            return failed(str(error))
        return result

    def _reach(self, event: Event) -> None:
        """Raise what stands for the fault at an event, if there is one."""
        kind = self._process.reach(event)
        if kind == "relay crash":
            raise _Crash
        self._simulation.injector.after_step(event, kind)

    async def _deliver(self, outbox: Outbox, message: Message) -> AttemptResult:
        scheme = message.url.partition("://")[0]
        if scheme == "workflow":
            return await self._workflows.deliver(message)
        if scheme in BROKERS:
            await self._publish(message)
            return SUCCESS
        with self._simulation.in_step(_name_of(message)):
            return await outbox.deliver(message, self._simulation.network)

    async def _publish(self, message: Message) -> None:
        """Stand in for a broker: each consumer stores the message in its own table."""
        if message.url not in self._services.consumers:
            self._simulation.note_loss(
                f"nobody consumes {message.url}: name it in `services`, with its consumer, or with [] to"
                " discard its messages"
            )
        for consumer in self._services.consumers.get(message.url, ()):
            await self._use(consumer, partial(consumer.receive, message))

    async def post_native(self, path: str, body: str, trace: TraceContext | None) -> Reply:
        """Replaces `Nodes.post_native`."""
        coordinator, request = self._simulation.coordinator, json.loads(body)
        try:
            if "function" in request:
                coordinator.start(request | trace_fields(trace))
            else:
                coordinator.send_message(*(request[name] for name in ("gid", "name", "message_id", "data")))
        except Rejected as error:
            return Reply(409, json.dumps({"error": str(error)}))
        return Reply(200, "{}")


def _name_of(message: Message) -> str:
    """Describe a message in the same words in each run, so without its id."""
    if message.url in (START_URL, START_WITH_FINGERPRINT_URL):
        return f"the start of {json.loads(message.payload)['function']}"
    if message.url == MESSAGE_URL:
        return f"the message {json.loads(message.payload)['name']}"
    consumer = consumer_of(message.id)
    name = f"a message for the consumer {consumer}" if consumer else f"a message to {redact_url(message.url)}"
    return {ASKING: f"the check-back of {name}", REVERSING: f"the reversal of {name}"}.get(
        message.state, name
    )
