"""A simulated relay that runs the real poller and transports on the test's own outbox tables.

Each delivery has two events: the claim and the delivery itself. The relay can crash at either, leaving a
lease in the table, and the response to the delivery can be lost.

A real relay polls forever, so a run would never become idle. The simulated relay polls only when a step
finishes, a workflow starts, `start` adds a message, or a retry or lease is due.

Consumers use the real inbox and barrier. Only the broker and the threads are left out.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from .._protocol.redaction import redact_url
from .._protocol.trace_context import TraceContext, trace_fields
from ..databases import Database, Source, transact
from ..errors import Rejected
from ..http import Reply
from ..io import LoopIo
from ..outbox import Consumer, Relay, table
from ..outbox.brokers.interface import Record
from ..outbox.brokers.workflows import MESSAGE_URL, START_URL, START_WITH_FINGERPRINT_URL, WorkflowRequests
from ..outbox.consumer.attempts import Function, Series
from ..outbox.consumer.inbox import Inbox
from ..outbox.destinations import BROKERS
from ..outbox.names import CONSUMER_SCHEME, UNREADABLE_URL, consumer_of, encode_name
from ..outbox.relay import partitions, poller, scanner
from ..outbox.relay.delivery import HttpCalls
from ..outbox.relay.leases import next_state
from ..outbox.relay.poller import Poller
from ..outbox.relay.scanner import Receiver
from ..outbox.results import SUCCESS, AttemptResult, ResultKind, failed
from ..outbox.table import ASKING, FAILURES_MAX, KEEP_S, REVERSING, Message, use_in_request_scope
from ..tls import TlsFiles
from ..workflows.signals import Gone
from .faults import Event

if TYPE_CHECKING:
    from .process import Process
    from .services import Network


IDLE_FAILURES_MAX: Final = 3
"""A run gives up on a message after this many failed deliveries during which nothing else happened."""

TIMEOUT_S: Final = 10.0
"""`Relay`'s default timeout, which results in 30-second leases."""
POLL_S: Final = 0.01


@contextmanager
def outbox_clock(seconds: Callable[[], float]) -> Iterator[None]:
    """Give the outbox a virtual clock. It starts at the real time, so that existing rows are due."""
    began_ns = (table.now_ms() + 1) * 1_000_000
    clock = SimpleNamespace(monotonic=seconds, time_ns=lambda: began_ns + round(seconds() * 1e9))
    with ExitStack() as patches:
        for module in (table, scanner, poller, partitions):
            patches.enter_context(patch.object(module, "time", clock))
        yield


class _Crash(Exception):
    """A crash of the relay alone, which leaves the workers running."""


class SimulatedRelay:
    """The relays and consumers of one process. They run sequentially, to keep tests deterministic."""

    def __init__(self, process: Process) -> None:
        self.is_idle = asyncio.Event()
        """Set while there is nothing left to deliver."""
        self.stuck: dict[str, tuple[str, AttemptResult]] = {}
        """The name and last result of each undelivered message by id, except messages to workflows."""
        self.using_database = asyncio.Lock()
        """Held during queries. A crash waits for it, since cancelling a query may break the connection."""
        self._process = process
        self._simulation = process.simulation
        self._services = process.simulation.setup.services
        self._wakeup = asyncio.Event()
        self._attempts_left: dict[str, int] = {}
        self._workflows = WorkflowRequests("http://simulated", "", TlsFiles(), TIMEOUT_S)
        self._workflows._nodes = self  # type: ignore[assignment]

    def wake(self) -> None:
        """Trigger a poll, because there may be new messages, or a rejected message may now be accepted."""
        self._attempts_left.clear()
        self.is_idle.clear()
        self._wakeup.set()

    async def run(self) -> None:
        """Deliver messages until the process ends."""
        with suppress(Gone):
            while True:
                try:
                    await self._work([(relay, relay.poller()) for relay in self._services.relays])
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
            self._wakeup.clear()
            has_claimed = False
            for outbox, outbox_poller in pollers:
                for message in await self._use(outbox, partial(outbox_poller.poll, claims=True)):
                    outbox_poller.finish(
                        message := outbox.with_settings(message), await self._attempt(outbox, message)
                    )
                    has_claimed = True
            if not has_claimed:
                due_s = await self._next_due_s()
                if due_s is None and not self._wakeup.is_set():
                    self.is_idle.set()
                with suppress(TimeoutError):
                    async with asyncio.timeout(due_s):
                        await self._wakeup.wait()

    async def _use[Result](
        self, outbox: Outbox, body: Callable[[Database], Coroutine[Any, Any, Result]]
    ) -> Result:
        async with self.using_database:
            if self._process.killed.done():
                raise Gone
            with self._simulation.loop.calling("the relay's database"):
                return await outbox.use(body)

    async def _next_due_s(self) -> float | None:
        """Return the time until the next message with attempts left is due, or None if there is none."""
        due = [
            due_ms
            for outbox in self._services.relays
            for message_id, due_ms in await self._use(outbox, outbox.next_messages)
            if self._attempts_left.get(message_id, 1) > 0
        ]
        return max(min(due) - table.now_ms(), 0) / 1000 + POLL_S if due else None

    async def _attempt(self, outbox: Outbox, message: Message) -> AttemptResult:
        name, injector = _describe_message(message), self._simulation.injector
        self._reach(Event(f"the relay has claimed {name}", "", is_relay=True))
        result = await self._deliver(outbox, message)
        self.stuck.pop(message.id, None)
        if result.kind is not ResultKind.SUCCEEDED:
            attempts = IDLE_FAILURES_MAX + (message.failures_max if message.is_reversible else 0)
            is_same_state = next_state(message, result) == message.state
            remaining = self._attempts_left.get(message.id, attempts) - 1
            self._attempts_left[message.id] = remaining if is_same_state else IDLE_FAILURES_MAX
            if not message.url.startswith("workflow://"):  # such a message may legitimately arrive too late
                self.stuck[message.id] = name, result
            injector.trace.append(f"    {name} stays in the outbox: {result.reason}")
            return result
        try:
            self._reach(Event(f"the relay has delivered {name}", "", is_relay=True, is_finished=True))
        except ConnectionError as error:
            return failed(str(error))
        return result

    def _reach(self, event: Event) -> None:
        """Record an event, and raise the exception that simulates its fault, if any."""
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
        with self._simulation.in_step(_describe_message(message)):
            return await outbox.deliver(message, self._simulation.network)

    async def _publish(self, message: Message) -> None:
        """Stand in for a broker: each consumer stores the message in its own table."""
        if message.url not in self._services.consumers:
            self._simulation.record_undeliverable(
                f"no consumer for {message.url}: add it to `services` with its consumer, or with [] to"
                " discard its messages"
            )
        for consumer in self._services.consumers.get(message.url, ()):
            await self._use(consumer, partial(consumer.receive, message))

    async def call_native_api(self, path: str, body: str, trace: TraceContext | None) -> Reply:
        """Deliver a request to the in-memory coordinator, in place of `Nodes.call_native_api`."""
        coordinator, request = self._simulation.coordinator, json.loads(body)
        try:
            if "function" in request:
                coordinator.start(request | trace_fields(trace))
            else:
                coordinator.send_message(request["gid"], request)
        except Rejected as error:
            return Reply(409, json.dumps({"error": str(error)}))
        return Reply(200, "{}")


def _describe_message(message: Message) -> str:
    """Describe a message without its id, so that the description is the same in every run."""
    if message.url in (START_URL, START_WITH_FINGERPRINT_URL):
        return f"the start of {json.loads(message.payload)['function']}"
    if message.url == MESSAGE_URL:
        return f"the message {json.loads(message.payload)['name']}"
    consumer = consumer_of(message.id)
    name = f"a message for the consumer {consumer}" if consumer else f"a message to {redact_url(message.url)}"
    return {ASKING: f"the check-back of {name}", REVERSING: f"the reversal of {name}"}.get(
        message.state, name
    )


class Outbox:
    """An outbox table and the relay that delivers its messages."""

    def __init__(self, service: Source | Relay) -> None:
        """Wrap a relay, or create a default relay for a database. Raises TypeError."""
        relay = service if isinstance(service, Relay) else Relay(service)
        self._relay = relay
        self._receiver = Receiver()

    def poller(self) -> Poller:
        return Poller(self._relay._timeout_s, POLL_S, KEEP_S, self._receiver)

    async def use[Result](self, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Result:
        result: Result = await LoopIo().call(partial(use_in_request_scope, self._relay._connect, body))
        return result

    async def next_messages(self, database: Database) -> list[tuple[str, int]]:
        """Return the id and due time of each key's oldest message, skipping other consumers' messages."""
        query = "SELECT message_key, id, due_unix_ms, url FROM quorumlog_outbox WHERE is_open = 1"
        rows = await transact(database, lambda database: database.select(f"{query} ORDER BY number DESC"))
        oldest = {key: row for key, *row in rows}
        return [
            (message_id, int(due_ms))
            for message_id, due_ms, url in oldest.values()
            if url == self._receiver.url or not url.startswith((CONSUMER_SCHEME, UNREADABLE_URL))
        ]

    def with_settings(self, message: Message) -> Message:
        """Return a claimed message with its destination URLs filled in."""
        return message

    async def deliver(self, message: Message, network: Network) -> AttemptResult:
        """Make the next call for a message: its delivery, its check-back or its reversal."""
        calls = HttpCalls(self._relay._timeout_s, self._relay._credentials)
        calls._http = network  # type: ignore[assignment]
        try:
            return await calls.deliver(message)
        except Exception as error:  # raised by an application; a real server would respond with 500
            return failed(f"{type(error).__name__}: {error}")._replace(error=error)


class Subscriber(Outbox):
    """A consumer of a topic or a queue."""

    def __init__(self, source: str, service: Consumer | Callable[..., Any], outbox: Outbox | None) -> None:
        """Wrap a consumer, or build one from a function and the database of `outbox`. Raises TypeError."""
        self._function: Function | None
        if isinstance(service, Consumer):
            super().__init__(service)
            inbox, self._function = service._inbox, service._handler._function if service._handler else None
        elif outbox is None or not callable(service):
            raise TypeError(f"{source} needs an `outbox.Consumer`, or its function and the `outbox` argument")
        else:
            super().__init__(outbox._relay)
            function_name = getattr(service, "__name__", "function").strip("<>")
            name = encode_name(function_name.encode(), 40).replace("%", "")
            inbox = Inbox(name, source, "", "", "", FAILURES_MAX, True, lambda record: record)
            self._function = Function(service)
        self._inbox = inbox._replace(identify=lambda record: record)
        self._receiver = Receiver(inbox.name, inbox.source, orders_partitions=inbox.orders_partitions)

    @property
    def url(self) -> str:
        return self._receiver.url

    async def receive(self, message: Message, database: Database) -> None:
        """Store a producer's message unless it is a duplicate. Simulated topics have one partition."""
        has_key = message.url.startswith("kafka://") or message.message_key != message.id
        key = message.message_key.encode() if has_key else b""
        record = Record(message.id.encode(), key, message.payload.encode(), trace_fields(message.trace))
        await transact(database, partial(self._inbox.store, [self._inbox.entry(record)]))

    def with_settings(self, message: Message) -> Message:
        return self._inbox.with_settings(message) if message.url == self.url else message

    async def deliver(self, message: Message, network: Network) -> AttemptResult:
        if self._function is None or message.url != self.url or message.state == REVERSING:
            return await super().deliver(message, network)
        timeout_s = self._relay._timeout_s
        series = Series(self._function, [message], timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                await series.run(self.use)
        except TimeoutError:
            return failed(f"the function has not returned within {timeout_s:g} s")
        return series.results[0]


async def database_name(database: Database) -> str:
    """Return the name or file path that identifies a database within a test."""
    if database.is_sqlite:
        rows = await database.select("SELECT file FROM pragma_database_list WHERE name = 'main'")
    else:
        rows = await database.select(
            "SELECT current_database()" if database.is_postgres else "SELECT DATABASE()"
        )
    return str(rows[0][0])
