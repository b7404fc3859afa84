"""A bank with its accounts in a database of its own, as a separate process for `tests.soak.bank`.

Until a given time it misbehaves at random: it fails, answers late, twice or never, and sends garbage or
incomplete answers.
"""

import argparse
import asyncio
import os
import random
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Any

import grpc
from aiohttp import web

from quorumlog import (
    RolledBack,
    Run,
    TransactionError,
    Workflows,
    aiohttp_reservations,
    answer_call,
    outbox,
    reservations,
)
from tests.coordinator.bank import ledger
from tests.coordinator.bank.audit import Sent
from tests.coordinator.bank.ledger import Connection, Effect, Move
from tests.soak.bank_over_grpc import Servicer
from tests.support.grpc_protos import bank_services
from tests.support.servers import KINDS

type Serve = Callable[[], Awaitable[web.StreamResponse]]
"""Executes the request."""

ACCOUNTS = 30
"""XA locks accounts until the decision. So it uses all of them, and most others only the first few."""
SQLITE = "sqlite"
RESERVE = "/reserve"
RESERVED_S = 5
TRANSFER = "/transfer"
THREADS = 48
"""Calls that wait for a lock must leave threads for the decision that releases it."""


def opener(kind: str, place: str) -> Callable[[], Connection]:
    """Return a function that connects to a database: to the SQLite file at `place`, or to the server with its
    files there."""
    return partial(_open_file, place) if kind == SQLITE else KINDS[kind].connection(place)


def _open_file(path: str) -> sqlite3.Connection:
    connection = sqlite3.connect(path, timeout=10)
    connection.execute("PRAGMA synchronous = OFF")  # only processes are killed here, not machines
    connection.execute("PRAGMA journal_mode = WAL")
    return connection


def create_tables(connect: Callable[[], Connection]) -> None:
    outbox.create_table(connect)
    reservations.create_table(connect)
    with closing(connect()) as connection:
        ledger.open_bank(connection, ACCOUNTS)
        ledger.execute(
            connection.cursor(),
            "CREATE TABLE IF NOT EXISTS sent"
            " (gid VARCHAR(128), epoch BIGINT, branch_id VARCHAR(128), op VARCHAR(45), attempt INTEGER)",
        )
        connection.commit()


def sent(connection: Connection) -> list[Sent]:
    """Return the calls from coordinators that have reached this bank."""
    return [Sent(*row) for row in ledger.select(connection, "SELECT * FROM sent")]


class Service:
    def __init__(self, connect: Callable[[], Connection], misbehaves_until: float) -> None:
        self._connect = connect
        self._misbehaves_until = misbehaves_until
        self._reserve = aiohttp_reservations(
            connect, "account", key="id", column="balance", reserved_s=RESERVED_S
        )

    async def handle(self, request: web.Request) -> web.StreamResponse:
        query, headers, body = dict(request.query), request.headers, await request.text()

        async def serve() -> web.StreamResponse:
            if request.path == RESERVE:
                return await self._reserve(request)
            status, text = await asyncio.to_thread(self._serve, query, body)
            return web.Response(status=status, text=text)

        if epoch := headers.get("X-Quorumlog-Epoch"):
            attempt = headers["X-Quorumlog-Attempt"]
            call = Sent(query["gid"], int(epoch), query["branch_id"], query["op"], int(attempt))
            await asyncio.to_thread(self.note, call)
        if time.time() < self._misbehaves_until and random.random() < 0.2:
            return await random.choice(MISBEHAVIOURS)(request, serve)
        return await serve()

    def _serve(self, query: dict[str, str], body: str) -> tuple[int, str]:
        if query["trans_type"] == "xa":
            response = answer_call(self._connect, partial(_make_all, query), query, body.encode())
            return response.status, response.body
        return ledger.answer(self._connect, query, body)

    def note(self, call: Sent) -> None:
        with closing(self._connect()) as connection:
            ledger.execute(connection.cursor(), "INSERT INTO sent VALUES (?, ?, ?, ?, ?)", *call)
            connection.commit()

    async def deliver(self, _: web.Application) -> AsyncIterator[None]:
        """Deliver the messages of this bank while it runs."""
        async with outbox.Relay(self._connect, timeout_s=3):
            yield


class Worker:
    """Runs transfers as workflows, which pay from this bank's database and call the receivers."""

    def __init__(self, connect: Callable[[], Connection], name: str) -> None:
        self._flows = Workflows(name)
        self._has_started = asyncio.Event()

        @self._flows.workflow
        async def transfer(run: Run, pays: list[Move], receivers: list[tuple[str, list[Move]]]) -> None:
            for number, move in enumerate(pays, 1):
                step = run.id, f"{number:02}", move
                await run.transaction(connect, _pay, *step, undo=_pay_back)
            for url, moves in receivers:
                await run.post(url, moves, undo=url)

        self._transfer = transfer

    async def handle(self, request: web.Request) -> web.Response:
        pays, receivers = await request.json()
        await self._has_started.wait()
        try:
            await self._transfer.run(
                request.query["gid"],
                [*map(tuple, pays)],
                [(url, [*map(tuple, moves)]) for url, moves in receivers],
            )
        except RolledBack as error:
            return web.Response(status=409, text=str(error))
        return web.Response()

    async def work(self, _: web.Application) -> AsyncIterator[None]:
        """Work in the background, so that the bank also starts while the coordinator is down."""

        async def work() -> None:
            while True:
                with suppress(TransactionError):
                    async with self._flows:
                        self._has_started.set()
                        await asyncio.Future()

        task = asyncio.create_task(work())
        yield
        task.cancel()


def _pay(cursor: Any, gid: str, branch_id: str, move: Move) -> None:
    ledger.work(Effect(gid, branch_id, "action", 0), move)(cursor)


def _pay_back(cursor: Any, gid: str, branch_id: str, move: Move) -> None:
    ledger.work(Effect(gid, branch_id, "compensate", 0), move)(cursor)


def _make_all(query: dict[str, str], cursor: Any, moves: list[Move]) -> None:
    """Make all moves of a request in one transaction."""
    for number, move in enumerate(moves):
        ledger.work(Effect(query["gid"], query["branch_id"], query["op"], number), move)(cursor)


# --- misbehaviour -------------------------------------------------------------------------------------------


async def fail(request: web.Request, serve: Serve) -> web.StreamResponse:
    return web.Response(status=random.choice((425, 500, 503)))


async def redirect(request: web.Request, serve: Serve) -> web.StreamResponse:
    return web.Response(status=302, headers={"Location": str(request.url)})


async def answer_late(request: web.Request, serve: Serve) -> web.StreamResponse:
    response = await serve()
    await asyncio.sleep(random.uniform(0, 5))
    return response


async def work_late(request: web.Request, serve: Serve) -> web.StreamResponse:
    await asyncio.sleep(random.uniform(0, 5))
    return await serve()


async def serve_twice(request: web.Request, serve: Serve) -> web.StreamResponse:
    response, _ = await asyncio.gather(serve(), serve(), return_exceptions=True)
    if isinstance(response, BaseException):
        raise response
    return response


async def break_off(request: web.Request, serve: Serve) -> web.StreamResponse:
    """Execute the request, but lose the answer."""
    response = await serve()
    if request.transport is not None:  # otherwise, the caller has already closed the connection
        request.transport.abort()
    return response


async def send_garbage(request: web.Request, serve: Serve) -> web.StreamResponse:
    if request.transport is not None:
        request.transport.write(random.randbytes(100) + b"\r\n\r\n")
    return await break_off(request, serve)


async def never_end(request: web.Request, serve: Serve) -> web.StreamResponse:
    """Answer truly, but without an end. The status is enough for the coordinator."""
    response = web.StreamResponse(status=(await serve()).status)
    await response.prepare(request)
    with suppress(ConnectionError):
        while True:
            await response.write(b"and so on " * 1000)
            await asyncio.sleep(0.1)
    return response


MISBEHAVIOURS = (fail, redirect, answer_late, work_late, serve_twice, break_off, send_garbage, never_end)


async def _add_threads(_: web.Application) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.bank_service", description=__doc__)
    parser.add_argument("kind", choices=(SQLITE, *KINDS), help="the kind of the database")
    parser.add_argument("place", help="the SQLite file, or the directory of the server")
    parser.add_argument("port", type=int)
    parser.add_argument("coordinator", help="the addresses of its nodes")
    parser.add_argument(
        "misbehaves_until", type=float, help="the Unix time at which it begins to work correctly"
    )
    parser.add_argument("--grpc-port", type=int, help="also serve gRPC there")
    arguments = parser.parse_args()
    os.environ["QUORUMLOG_COORDINATOR"] = arguments.coordinator
    connect = opener(arguments.kind, arguments.place)
    service, worker = Service(connect, arguments.misbehaves_until), Worker(connect, f"bank-{arguments.port}")
    if arguments.grpc_port:
        server = grpc.server(ThreadPoolExecutor(THREADS))
        servicer = Servicer(connect, service.note, arguments.misbehaves_until)
        bank_services.add_BankServicer_to_server(servicer, server)
        server.add_insecure_port(f"127.0.0.1:{arguments.grpc_port}")
        server.start()
    app = web.Application()
    app.router.add_route("*", "/", service.handle)
    app.router.add_route("*", RESERVE, service.handle)
    app.router.add_post(TRANSFER, worker.handle)
    app.on_startup.append(_add_threads)
    app.cleanup_ctx.extend((service.deliver, worker.work))
    web.run_app(app, host="127.0.0.1", port=arguments.port, print=None, access_log=None)


if __name__ == "__main__":
    main()
