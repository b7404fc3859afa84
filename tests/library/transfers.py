"""Transfers between banks with real barriers, by the real library and coordinator, on virtual time."""

import asyncio
import json
import sqlite3
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl

import pytest

from coordinator.api.answers import answer_error
from coordinator.api.messages import Request
from coordinator.errors import CoordinatorError
from coordinator.participants import protocol
from coordinator.participants.protocol import Answer
from coordinator.participants.target import parse_url
from coordinator.storage import keys
from quorumlog import (
    AlreadyCommitted,
    Coordinator,
    Message,
    Refused,
    Run,
    Saga,
    Tcc,
    TransactionError,
    answer_call,
    answer_check_back,
    barrier,
    create_table,
)
from quorumlog.http import Reply
from quorumlog.io import BlockingIo
from tests.library.workflows.world import Process, World, running
from tests.support.coordinator import world as coordinator_world

GID = "1"
BANKS = "abc"
TIMEOUT_S = 3


class Transfers(AsyncExitStack):
    """A transfer books its amount once at each bank. All have the same id."""

    def __init__(self, kind: str, fingerprint: str | None = "f", *, is_concurrent: bool = False) -> None:
        super().__init__()
        self.kind, self.fingerprint, self.is_concurrent = kind, fingerprint, is_concurrent
        self.world = World()
        self.ledgers: dict[str, list[int]] = {bank: [] for bank in BANKS}
        self.confirmed: list[int] = []
        self.down = self.refusing = ""
        self.order = BANKS
        self.clock_behind_s = 0
        """That of the banks."""
        self.queries: list[Mapping[str, str]] = []
        self.called: set[str] = set()
        self.on_event: Callable[[], None] = lambda: None
        """Called before and after each request, call and write."""
        self.function = self.transfer
        self._databases = {
            bank: partial(sqlite3.connect, f"file:{bank}?mode=memory&cache=shared", uri=True)
            for bank in BANKS
        }
        self._attempt: asyncio.Task[str] | None = None
        self._worker: Process | None = None

    async def __aenter__(self) -> Transfers:
        for database in self._databases.values():
            self.callback(database().close)  # it exists while a connection is open
            create_table(database)
        patch = self.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(coordinator_world.Node, "ask", self._ask)
        patch.setattr(coordinator_world.World, "happened", lambda *_: self.on_event())
        patch.setattr(Process, "_call_service", self.call)
        patch.setattr(barrier, "time", SimpleNamespace(time=self._bank_time))
        await self.world.start()
        await self.world.coordinator.add_topic_url("first write", "http://a/", "")
        self.empty_backup = {keys.FORMAT: self.world.backup()[keys.FORMAT]}
        return self

    async def __aexit__(self, *details: Any) -> None:
        self.crash()
        await super().__aexit__(*details)

    # Faults

    def crash(self) -> None:
        """Kill the initiator, the worker and the node."""
        self.on_event = lambda: None
        self.world.node.kill()
        if self._worker:
            self._worker.kill()
        if self._attempt:
            self._attempt.cancel()

    async def restore(self, backup: dict | None = None) -> None:
        self.crash()
        await asyncio.sleep(10)
        await self.world.restore(backup or self.empty_backup)

    async def forget(self) -> None:
        """Go on with a new cluster, which knows neither the id nor of a restore."""
        self.crash()
        self.world = World()
        await self.world.start()

    # The banks

    def _bank_time(self) -> float:
        return self.world.node.deps.unix_ms() / 1000 - self.clock_behind_s

    def book(self, bank: str, op: str, _: object, cents: int) -> int:
        if bank in self.refusing and op in ("action", "try"):
            raise Refused("the account is closed")
        ledger = self.confirmed if op == "confirm" else self.ledgers[bank]
        ledger.append(-cents if op in ("compensate", "cancel") else cents)
        return cents

    async def _event(self) -> None:
        self.on_event()
        await asyncio.sleep(0.001)

    async def call(self, url: str, query: Mapping[str, str], payload: str, *_: object) -> Reply:
        bank = parse_url(url).host
        await self._event()
        if bank in self.down:
            return Reply(425, "")
        self.queries.append(query)
        self.called.add(bank)
        database, work = self._databases[bank], partial(self.book, bank, query["op"])
        if query["op"] == "msg":
            response = answer_check_back(database, query)
        else:
            response = answer_call(database, work, query, payload.encode())
        await self._event()
        return Reply(*response[:2], has_barrier=True)

    async def _ask(self, request: protocol.Request) -> Answer:
        target = protocol.build_request(request, parse_url(request.url)).decode().split()[1]
        reply = await self.call(request.url, dict(parse_qsl(target.partition("?")[2])), request.payload)
        detail = "" if reply.status == 200 else protocol.reason(reply.status, reply.text)
        return Answer(protocol.classify(reply.status, reply.text), reply.status, detail, 1, "")

    # The initiator

    async def post(self, name: str, body: Mapping[str, Any]) -> Reply:
        path = f"/api/dtmsvr/{name}"
        await self._event()
        if self.world.node.is_dead:
            raise asyncio.CancelledError
        request = Request("POST", path, body=json.dumps(body).encode())
        try:
            response = await self.world._handlers[path](request)
        except CoordinatorError as error:
            response = answer_error(error, request)
        await self._event()
        return Reply(response.status, response.body.decode())

    async def transfer(self, run: Run, cents: int) -> None:
        async def pay(bank: str) -> None:
            await run.post(f"http://{bank}/do", cents, undo=f"http://{bank}/undo")

        if self.is_concurrent:
            await asyncio.gather(*(pay(bank) for bank in BANKS))
            return
        await self.debit(run, cents)
        for bank in BANKS[1:]:
            await pay(bank)

    async def debit(self, run: Run, cents: int) -> None:
        do, undo = (partial(self.book, "a", op) for op in ("action", "compensate"))
        await run.transaction(self._databases["a"], do, cents, undo=undo)

    async def _begin(self, cents: int) -> None:
        client = Coordinator()
        client._nodes, client._io = self, BlockingIo()
        options = {"gid": GID, "fingerprint": self.fingerprint, "timeout_to_fail_s": TIMEOUT_S}
        options["retry_interval_s"] = 1
        if self.kind == "saga":
            saga = Saga(concurrent=self.is_concurrent, **options)
            for bank in self.order:
                saga.step(f"http://{bank}/{bank}", compensate=f"http://{bank}/undo", payload=cents)
            await client.submit(saga)
        elif self.kind == "msg":
            message = Message(check_back="http://a/ask", **options)
            for bank in BANKS[1:]:
                message.step(f"http://{bank}/do", payload=cents)
            await client.send(message, self._databases["a"], lambda _: self.book("a", "msg", _, cents))
        elif self.kind == "tcc":
            del options["timeout_to_fail_s"]  # a block in a backup is delivered again before it times out
            async with client.tcc(Tcc(**options)) as tries:
                for bank in self.order:
                    await tries.call(f"http://{bank}/", payload=cents)
        else:
            flow = await self.enter_async_context(running(self.world, self.function))
            self._worker = flow.process
            await flow.start(GID, cents, fingerprint=self.fingerprint)

    async def _deliver(self, cents: int) -> str:
        self.error: Exception | None = None
        try:
            with suppress(AlreadyCommitted):
                await self._begin(cents)
        except (TransactionError, Refused) as error:  # a check-back may overtake a sender's commit
            self.error = error
        return await self.end()

    async def deliver(self, cents: int) -> str:
        """Make an attempt. Return how the transaction has ended, or "crash"."""
        self._attempt = attempt = asyncio.create_task(self._deliver(cents))
        await asyncio.wait([attempt])
        return "crash" if attempt.cancelled() else attempt.result()

    async def end(self) -> str:
        """Return the final status or "attention". Banks that are down return after the timeout."""
        recovery = asyncio.get_running_loop().time() + TIMEOUT_S + 1
        while True:
            await asyncio.sleep(0.5)
            found = await self.world.coordinator.get(GID)
            if found.status.is_final or found.last_error:
                return "attention" if found.last_error else found.status.value
            if asyncio.get_running_loop().time() > recovery:
                self.down = ""
