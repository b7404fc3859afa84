"""A simulated relay: the real poller and transports, on the test's own outbox table.

Each delivery has two events: the message is claimed, and it is delivered. The relay can crash at both, which
leaves a lease in the table, and at the second its response can be lost.

A real relay polls forever, so a run would never be idle. This one polls when a step has ended or a workflow
has begun, and when a retry or a lease is due.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, TypeVar
from unittest.mock import patch

from .._protocol.redaction import redact_url
from .._protocol.trace_context import TraceContext, trace_fields
from ..databases import Database, Source, transact, use
from ..errors import Rejected
from ..http import Reply
from ..io import LoopIo
from ..outbox import table
from ..outbox.brokers.workflows import MESSAGE_URL, START_URL, START_WITH_FINGERPRINT_URL, WorkflowRequests
from ..outbox.destinations import BROKERS
from ..outbox.relay import poller, scanner
from ..outbox.relay.calls import Calls
from ..outbox.relay.credentials import Credentials
from ..outbox.results import SUCCESS, AttemptResult, Verdict, failed
from ..outbox.table import Message
from ..tls import TlsFiles
from ..workflows.signals import Gone
from .faults import Event

if TYPE_CHECKING:
    from .process import Process

Result = TypeVar("Result")

TIMEOUT_S: Final = 10.0
"""The default of `Relay`. With it, a lease lasts half a minute."""
POLL_S: Final = 0.01
FAILURES_MAX: Final = 3
"""After this many failures of a message while nothing else happens, the run does not wait for it."""


@contextmanager
def outbox_clock(seconds: Callable[[], float]) -> Iterator[None]:
    """Give the outbox a virtual clock. It begins at the real time, so that existing rows are due."""
    began_ns = (table.now_ms() + 1) * 1_000_000
    clock = SimpleNamespace(monotonic=seconds, time_ns=lambda: began_ns + round(seconds() * 1e9))
    with ExitStack() as patches:
        for module in (table, scanner, poller):
            patches.enter_context(patch.object(module, "time", clock))
        yield


class _Crash(Exception):
    """The relay crashes, and the workers go on."""


class SimulatedRelay:
    """The relay of one process. It is also the network of its transports."""

    def __init__(self, process: Process, source: Source) -> None:
        self.is_idle = asyncio.Event()
        """Set while it has nothing left to deliver."""
        self._process = process
        self._simulation = process.simulation
        self._source = source
        self._is_woken = asyncio.Event()
        self._failures: Counter[str] = Counter()
        self._workflows = WorkflowRequests("http://simulated", "", TlsFiles(), TIMEOUT_S)
        self._calls = Calls(TIMEOUT_S, Credentials({}))
        self._workflows._nodes = self._calls._http = self  # type: ignore[assignment]

    def wake(self) -> None:
        """Look at the table again: it may have new messages, or rejected ones may be accepted now."""
        self._failures.clear()
        self.is_idle.clear()
        self._is_woken.set()

    async def run(self) -> None:
        """Deliver messages until the process ends."""
        with suppress(Gone):
            while True:
                try:
                    await self._work(poller.Poller(TIMEOUT_S, POLL_S, table.KEEP_S))
                except _Crash:
                    self._simulation.injector.trace.append("    another relay takes over")
                except Exception as error:
                    self._simulation.fail(error)
                    return

    async def _work(self, polls: poller.Poller) -> None:
        while True:
            self._is_woken.clear()
            claimed = await self._use(partial(polls.poll, claims=True))
            for message in claimed:
                polls.finish(message, await self._attempt(message))
            if not claimed:
                due_s = await self._use(lambda database: transact(database, self._next_due_s))
                if due_s is None and not self._is_woken.is_set():
                    self.is_idle.set()
                with suppress(TimeoutError):
                    async with asyncio.timeout(due_s):
                        await self._is_woken.wait()

    async def _use(self, body: Callable[[Database], Coroutine[Any, Any, Result]]) -> Result:
        with self._simulation.loop.calling("the relay's database"):
            result: Result = await LoopIo().call(partial(use, self._source, body))
        return result

    async def _next_due_s(self, database: Database) -> float | None:
        """Return the time until the next attempt that is worth waiting for; None if there is none."""
        rows = await database.select(
            "SELECT message_key, id, due_unix_ms FROM quorumlog_outbox WHERE is_open = 1 ORDER BY number DESC"
        )
        oldest = {key: (message_id, int(due_ms)) for key, message_id, due_ms in rows}
        due = [due_ms for message_id, due_ms in oldest.values() if self._failures[message_id] < FAILURES_MAX]
        return max(min(due) - table.now_ms(), 0) / 1000 + POLL_S if due else None

    async def _attempt(self, message: Message) -> AttemptResult:
        name, injector = _name_of(message), self._simulation.injector
        self._reach(Event(f"the relay has claimed {name}", "", is_relay=True))
        result = await self._deliver(message)
        if result.verdict is not Verdict.SUCCEEDED:
            self._failures[message.id] += 1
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

    async def _deliver(self, message: Message) -> AttemptResult:
        scheme = message.url.partition("://")[0]
        if scheme in BROKERS:
            return SUCCESS
        return await (self._workflows if scheme == "workflow" else self._calls).deliver(message)

    # --- the network ----------------------------------------------------------------------------------------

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

    async def request(self, method: str, url: str, params: Mapping[str, str], body: str, **_: Any) -> Reply:
        """Replaces `HttpClient.request`."""
        with self._simulation.in_step(redact_url(url)):
            return await self._simulation.world.post(url, params, body, TIMEOUT_S)


def _name_of(message: Message) -> str:
    """Describe a message in the same words in each run, so without its id."""
    if message.url in (START_URL, START_WITH_FINGERPRINT_URL):
        return f"the start of {json.loads(message.payload)['function']}"
    if message.url == MESSAGE_URL:
        return f"the message {json.loads(message.payload)['name']}"
    return f"a message to {redact_url(message.url)}"
