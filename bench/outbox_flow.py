#!/usr/bin/env python3
"""Measure messages per second through Kafka with `outbox.Consumer`, against hand-written consumers.

    python bench/outbox_flow.py                             SQLite and PostgreSQL
    python bench/outbox_flow.py --databases mariadb --messages 500 --json

A shop has committed orders to its outbox. Its relay sends them to librdkafka's mock broker, and an account in
another process pays them. One in 20 is refused, and the shop's compensation is called. The time runs until
each order is paid or cancelled. The account is one of three consumers:

library     `outbox.Consumer`
by hand     the same by hand: the guide's loop stores each record in an outbox, and a `Relay` delivers it
plain loop  the guide's loop pays at once, and calls the shop after a refusal. It does less: a failure stops
            all keys, nothing is given up, and no message can be looked up

The cases are:

flow        from the start of the shop's relay, with 64 keys
one key     the worst case: only the consumer, and a single key, so no two messages are processed together
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple
from urllib.request import urlopen

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from aiohttp import web
from confluent_kafka import Consumer, Producer
from sqlalchemy import create_engine, text
from sqlalchemy.pool import QueuePool

from bench import runner
from bench.reports import columns
from bench.runner import Result, progress
from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, create_table, outbox
from tests.support.ports import free_ports
from tests.support.servers import KINDS
from tests.support.servers.kafka import MockKafka

SCHEMA: Final = "quorumlog-bench-outbox-flow/1"
CASES: Final = {"flow": 64, "one key": 1}
"""The number of keys in each."""
CONSUMERS: Final = ("library", "by hand", "plain loop")
POLL_S: Final = 0.05
WAIT_S_MAX: Final = 600.0
_DIALECTS: Final = {"sqlite": "sqlite", "postgres": "postgresql+psycopg", "mariadb": "mysql+pymysql"}


class Setup(NamedTuple):
    database: str
    """The account's. The shop always has SQLite."""
    directory: Path
    """Has the files of that database."""
    kafka: dict[str, Any]
    shop_port: int
    account_port: int

    def engine(self) -> Any:
        """Return a pool of connections to the account's database."""
        connect = (
            partial(_sqlite, self.directory / "account.db")
            if self.database == "sqlite"
            else KINDS[self.database].connection(self.directory)
        )
        return create_engine(
            f"{_DIALECTS[self.database]}://", creator=connect, poolclass=QueuePool, pool_size=12
        )


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=3)
    parser.add_argument("--databases", nargs="+", choices=_DIALECTS, default=["sqlite", "postgres"])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--messages", type=runner.positive_int, default=1_000, metavar="N")
    return runner.run(_benchmark, parser.parse_args(argv))


def _benchmark(arguments: argparse.Namespace) -> Result:
    ours, *peers = CONSUMERS
    rows, table = (
        [],
        [["database", "case", *(f"{each}/s" for each in CONSUMERS), *(f"/ {each}" for each in peers)]],
    )
    for database in arguments.databases:
        with ExitStack() as stack:
            server = None if database == "sqlite" else KINDS[database]()
            if server:
                stack.callback(server.stop)
            for case in arguments.cases:
                rates = _rounds(arguments, database, server and server.directory, case)
                ratios = {peer: list(map(truediv, rates[ours], rates[peer])) for peer in peers}
                rows.append({"database": database, "case": case, "per_second": rates, "ratios": ratios})
                figures = [f"{median(each):.0f}" for each in rates.values()]
                figures += [
                    f"{median(each):.2f} ({min(each):.2f}-{max(each):.2f})" for each in ratios.values()
                ]
                table.append([database, case, *figures])
    return Result(columns(table), {"schema": SCHEMA, "settings": runner.settings(arguments), "rows": rows})


def _rounds(
    arguments: argparse.Namespace, database: str, home: Path | None, case: str
) -> dict[str, list[float]]:
    """Return each consumer's messages per second in each round."""
    rates: dict[str, list[float]] = {name: [] for name in CONSUMERS}
    for order in runner.alternating(CONSUMERS, arguments.rounds):
        for name in order:
            with runner.temporary_directory(arguments.directory) as directory, MockKafka() as broker:
                setup = Setup(database, home or directory, broker.settings, *free_ports(2))
                rates[name].append(_measure(setup, directory, name, case, arguments.messages))
            progress(f"{database}, {case}, {name}: {rates[name][-1]:.0f} per second")
    return rates


def _measure(setup: Setup, directory: Path, consumer: str, case: str, messages: int) -> float:
    """Return the messages per second of one run, on new tables and a new broker."""
    shop, account = partial(_sqlite, directory / "shop.db"), setup.engine()
    with account.begin() as connection:
        connection.execute(text("DROP TABLE IF EXISTS quorumlog_outbox"))
        connection.execute(text("DROP TABLE IF EXISTS payments"))
        connection.execute(text("CREATE TABLE payments (number INTEGER)"))
    for database in (shop, account):
        create_table(database)
        outbox.create_table(database)
    with closing(shop()) as connection, connection:
        for number in range(messages):
            outbox.add(connection, "kafka://orders", number, key=number % CASES[case])
    cancelled: set[int] = set()

    def is_finished() -> bool:
        with account.connect() as connection:
            paid: int = connection.execute(text("SELECT COUNT(*) FROM payments")).scalar()
        return paid + len(cancelled) == messages

    async def run() -> float:
        async def cancel(request: web.Request) -> web.Response:
            cancelled.add(await request.json())
            return web.Response()

        serving = await _serve(setup.shop_port, web.post("/cancel", cancel))
        relay = outbox.Relay(shop, kafka=setup.kafka["bootstrap.servers"], poll_s=POLL_S)
        await asyncio.to_thread(Producer(setup.kafka).list_topics, "orders", 60)  # creates the topic
        with _account(setup, consumer) as start:
            if case != "flow":
                async with relay:
                    await _until(lambda: not outbox.status(shop).waiting)
            start()
            began = time.monotonic()
            async with relay:
                await _until(is_finished)
                elapsed_s = time.monotonic() - began
        await serving.cleanup()
        return messages / elapsed_s

    try:
        return asyncio.run(run())
    finally:
        account.dispose()


@contextmanager
def _account(setup: Setup, consumer: str) -> Iterator[Callable[[], None]]:
    """Start the account's process, and yield a function that lets it begin to consume."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_consume, args=(setup, consumer, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        yield partial(ours.send, None)
    finally:
        process.kill()
        process.join()
        ours.close()


def _consume(setup: Setup, consumer: str, pipe: Any) -> None:
    engine, reverse = setup.engine(), f"http://127.0.0.1:{setup.shop_port}/cancel"
    pipe.send(None)
    pipe.recv()
    if consumer == "plain loop":
        _loop(setup, engine, reverse, lambda connection, number, key: _pay(connection, number))
    else:
        asyncio.run(_with_relay(setup, consumer, engine, reverse))


def _pay(connection: Any, number: int) -> None:
    if number % 20 == 19:
        raise Refused("not enough money")
    connection.execute(text("INSERT INTO payments VALUES (:number)"), {"number": number})


async def _with_relay(setup: Setup, consumer: str, engine: Any, reverse: str) -> None:
    url = f"http://127.0.0.1:{setup.account_port}"
    routes = web.post("/pay", aiohttp_participant(engine)(_pay)), web.get("/paid", aiohttp_check_back(engine))
    await _serve(setup.account_port, *routes)
    urls: dict[str, Any] = {"url": f"{url}/pay", "reverse": reverse, "check_back": f"{url}/paid"}

    def store(connection: Any, number: int, key: str) -> None:
        outbox.add(connection, payload=number, key=key, **urls)

    if consumer == "library":
        async with outbox.Consumer(
            engine, "kafka://orders", name="account", kafka=setup.kafka, poll_s=POLL_S, **urls
        ):
            await asyncio.Event().wait()
    async with outbox.Relay(engine, poll_s=POLL_S):
        await asyncio.to_thread(_loop, setup, engine, reverse, store)


def _loop(setup: Setup, engine: Any, reverse: str, handle: Callable[..., None]) -> None:
    settings = {"group.id": "account", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = Consumer(setup.kafka | settings)
    consumer.subscribe(["orders"])
    while True:
        record: Any = consumer.poll(1.0)
        if record is None or record.error():
            continue
        work = partial(handle, number=json.loads(record.value()), key=record.key().decode())
        try:
            outbox.process_once(engine, dict(record.headers())["message-id"], work, consumer="account")
        except Refused:
            urlopen(reverse, record.value(), timeout=10).close()  # noqa: S310 - our own URL
        consumer.commit(message=record)


def _sqlite(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, timeout=60, check_same_thread=False)
    connection.execute("PRAGMA journal_mode = WAL")  # so that counting the payments blocks nobody
    return connection


async def _serve(port: int, *routes: web.RouteDef) -> web.AppRunner:
    app = web.Application()
    app.add_routes(routes)
    serving = web.AppRunner(app)
    await serving.setup()
    await web.TCPSite(serving, "127.0.0.1", port).start()
    return serving


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not condition():  # noqa: ASYNC110 - the condition is in a database
            await asyncio.sleep(POLL_S)


if __name__ == "__main__":
    sys.exit(main())
