#!/usr/bin/env python3
"""Measure the outbox's relay and `outbox.Consumer` on a real Kafka broker, with PostgreSQL and MySQL.

    python bench/outbox_flow.py                             all cases but `memory`
    python bench/outbox_flow.py --dbos ../dbos/bin/python   add DBOS (install confluent-kafka with it)
    python bench/outbox_flow.py --cases memory --rounds 1   takes several minutes

A shop service publishes orders to a topic with eight partitions, and an account service pays them. It refuses
one in 20, which triggers the shop's compensation. Each process uses default settings and a connection pool.

case       what is measured                                        baseline
---------  ------------------------------------------------------  -------------------------------------------
consumer   orders consumed per second by a function (by default,   the guide's plain loop
           with concurrency 8, and also with shared transactions),
           by a URL, and by DBOS (ordered and unordered)
mysql      the same for a function on MySQL, through SQLAlchemy    the guide's plain loop
relay      orders sent per second, out of the shop's table
latency    the median time from the shop's commit to the payment,  a function with default settings
           at ten orders a second
memory     each process's peak RSS, with a backlog of 200,000

The first three cases run with 64 keys and with one. Rates are measured from the first completed order until
all are complete. Requires Java, and `tests/install-servers sql mysql kafka`.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any, Final

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import psycopg
from aiohttp import web
from confluent_kafka import Producer

from bench import runner
from bench.interpreter import mismatch
from bench.memory import rss_mib
from bench.reports import columns
from bench.runner import Result, progress
from bench.transaction_systems import DurablePostgres
from quorumlog import create_table, outbox
from tests.support.ports import free_ports
from tests.support.servers import Mysql
from tests.support.servers.kafka import Kafka

SCHEMA: Final = "quorumlog-bench-outbox-flow/5"
CASES: Final = ("consumer", "mysql", "relay", "latency", "memory")
KEYS: Final = 64
LATENCY_ORDERS: Final = 100
BACKLOG: Final = 200_000
WAIT_S_MAX: Final = 1_200.0

_HERE: Final = Path(__file__).parent


class DurableMysql(Mysql):
    """MySQL with its own defaults, which sync each commit."""

    def _command(self) -> list[str]:
        return [*super()._command(), "--innodb-flush-log-at-trx-commit=1", "--sync-binlog=1"]


class Servers:
    """Kafka, the databases, and the shop's compensation. `reset` gives a run new tables and a new topic."""

    def __init__(self, stack: ExitStack, arguments: argparse.Namespace) -> None:
        self._kafka, self._postgres = stack.enter_context(Kafka()), DurablePostgres()
        stack.callback(self._postgres.stop)
        if "mysql" in arguments.cases:
            self._mysql = DurableMysql()
            stack.callback(self._mysql.stop)
        self._dbos = arguments.dbos
        self._runs = count()
        self._ports = free_ports(2)
        self._cancelled: set[int] = set()
        self._reset_at = 0.0
        self._connections: dict[str, Any] = {}
        self._urls: dict[str, str] = {}

    async def serve_shop(self) -> web.AppRunner:
        async def cancel(request: web.Request) -> web.Response:
            order = await request.json()
            if order["at"] >= self._reset_at:  # otherwise it is a late call of the previous run
                self._cancelled.add(order["number"])
            return web.Response()

        app = web.Application()
        app.add_routes([web.post("/cancel", cancel)])
        app_runner = web.AppRunner(app)
        await app_runner.setup()
        await web.TCPSite(app_runner, "127.0.0.1", self._ports[0]).start()
        return app_runner

    def reset(self, *, on_mysql: bool = False) -> None:
        if next(self._runs):
            self._kafka.delete_topic("orders")
        self._kafka.create_topic("orders", partitions=8)
        self._cancelled, self._reset_at = set(), time.time()
        for name in ("shop", "account"):
            connect = self._new_mysql() if on_mysql and name == "account" else self._new_postgres(name)
            create_table(connect)
            outbox.create_table(connect)
            self._connections[name] = connect()
        self._query("account", "CREATE TABLE payments (number INTEGER, delay_s DOUBLE PRECISION)")

    def _new_postgres(self, name: str) -> Callable[[], Any]:
        with psycopg.connect(self._postgres.url, autocommit=True) as connection:
            connection.execute(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)".encode())
            connection.execute(f"CREATE DATABASE {name}".encode())
        self._urls[name] = self._postgres.url.replace("/postgres?", f"/{name}?")
        return partial(psycopg.connect, self._urls[name])

    def _new_mysql(self) -> Callable[[], Any]:
        self._mysql.execute("DROP TABLE IF EXISTS payments, dtm_barrier, quorumlog_outbox")
        options = f"unix_socket={self._mysql.socket}&ssl_disabled=true"
        self._urls["account"] = f"mysql+pymysql:///shop?user=root&{options}"
        return self._mysql.connect

    def _query(self, database: str, query: str) -> list[Any]:
        cursor = self._connections[database].cursor()
        cursor.execute(query)
        rows = [value for (value,) in cursor] if cursor.description else []
        self._connections[database].commit()
        return rows

    def commit_orders(self, numbers: range, keys: int) -> None:
        for number in numbers:
            outbox.add(self._connections["shop"], "kafka://orders", _order(number), key=number % keys)
        self._connections["shop"].commit()

    def fill_topic(self, messages: int, keys: int) -> None:
        producer = Producer({"bootstrap.servers": self._kafka.address, "enable.idempotence": True})
        for number in range(messages):
            body = json.dumps(_order(number))
            producer.produce("orders", body, str(number % keys), headers={"message-id": f"order-{number}"})
        producer.flush()

    def sent(self) -> int:
        return int(self._query("shop", "SELECT COUNT(*) FROM quorumlog_outbox WHERE is_open = 0")[0])

    def processed(self) -> int:
        return int(self._query("account", "SELECT COUNT(*) FROM payments")[0]) + len(self._cancelled)

    def delays_s(self) -> list[float]:
        return self._query("account", "SELECT delay_s FROM payments WHERE number > 0")

    @contextmanager
    def running(self, role: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run outbox_application.py in the given role, or dbos_consumer.py if it is "DBOS <ordering>"."""
        program = [sys.executable, str(_HERE / "outbox_application.py"), role]
        if self._dbos and role.startswith("DBOS "):
            program = [str(self._dbos), "-P", str(_HERE / "dbos_consumer.py"), role.removeprefix("DBOS ")]
        addresses = [self._urls["shop" if role == "relay" else "account"], self._kafka.address]
        process = subprocess.Popen([*program, *addresses, *map(str, self._ports)])
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def _order(number: int) -> dict[str, float]:
    return {"number": number, "at": time.time()}


async def _wait_until(condition: Callable[[], object], poll_s: float = 0.05) -> None:
    async with asyncio.timeout(WAIT_S_MAX):
        while not await asyncio.to_thread(condition):  # noqa: ASYNC110 - the condition is in a database
            await asyncio.sleep(poll_s)


async def _rate(done: Callable[[], int], messages: int) -> float:
    await _wait_until(done)
    began, first = time.monotonic(), done()
    await _wait_until(lambda: done() >= messages, poll_s=0.1)
    return (done() - first) / (time.monotonic() - began)


async def _consumer(servers: Servers, system: str, messages: int, keys: int) -> float:
    servers.fill_topic(messages, keys)
    with servers.running(system):
        return await _rate(servers.processed, messages)


async def _relay(servers: Servers, system: str, messages: int, keys: int) -> float:
    servers.commit_orders(range(messages), keys)
    with servers.running(system):
        return await _rate(servers.sent, messages)


async def _latency(servers: Servers, system: str) -> float:
    with servers.running("relay"), servers.running(system):
        servers.commit_orders(range(1), KEYS)
        await _wait_until(servers.processed)
        for number in range(1, LATENCY_ORDERS):
            await asyncio.sleep(0.1)
            servers.commit_orders(range(number, number + 1), KEYS)
        await _wait_until(lambda: servers.processed() == LATENCY_ORDERS)
    return 1000 * median(servers.delays_s())


async def _memory(servers: Servers) -> dict[str, float]:
    """Return each process's peak RSS in MiB. The consumer starts once the topic holds the backlog."""
    servers.commit_orders(range(BACKLOG), KEYS)
    peaks = {}
    for role, done in (("relay", servers.sent), ("function", servers.processed)):
        with servers.running(role) as process:
            await _wait_until(lambda done=done: done() >= BACKLOG, poll_s=2.0)  # type: ignore[misc]
            peaks[role] = rss_mib(process.pid, "VmHWM")
    return peaks


async def _measure(servers: Servers, arguments: argparse.Namespace) -> dict[str, dict[str, list[float]]]:
    """Return each round's figure, by row and by system. The first system of a row is its baseline."""
    dbos = ["DBOS partition", "DBOS none"] if arguments.dbos else []
    rows: dict[str, tuple[list[str], Callable[..., Any]]] = {}
    for keys in (KEYS, 1):
        load, suffix = {"messages": arguments.messages, "keys": keys}, f"keys: {keys}, per s"
        consumers = ["plain loop", "function", "concurrency 8", "sharing", "url", *dbos]
        rows[f"consumer, {suffix}"] = consumers, partial(_consumer, **load)
        rows[f"mysql, {suffix}"] = ["plain loop", "function", "concurrency 8"], partial(_consumer, **load)
        rows[f"relay, {suffix}"] = ["relay"], partial(_relay, **load)
    rows["latency, ms"] = ["function", "sharing"], _latency
    figures: dict[str, dict[str, list[float]]] = {}
    app_runner = await servers.serve_shop()
    for row, (systems, measure) in sorted(rows.items()):
        if row.partition(",")[0] in arguments.cases:
            figures[row] = {system: [] for system in systems}
            for order in runner.alternating(systems, arguments.rounds):
                for system in order:
                    servers.reset(on_mysql=row.startswith("mysql"))
                    figures[row][system].append(await measure(servers, system))
                    progress(f"{row}: {system}: {figures[row][system][-1]:.0f}")
    if "memory" in arguments.cases:
        servers.reset()
        figures |= {f"memory, {role}, MiB": {role: [peak]} for role, peak in (await _memory(servers)).items()}
    await app_runner.cleanup()
    return figures


def _benchmark(arguments: argparse.Namespace) -> Result:
    if not (Kafka.program and DurablePostgres.program and (Mysql.program or "mysql" not in arguments.cases)):
        raise ValueError("this benchmark requires Java and `tests/install-servers sql mysql kafka`")
    if arguments.dbos and (problem := mismatch(arguments.dbos)):
        raise ValueError(problem)
    with ExitStack() as stack:
        figures = asyncio.run(_measure(Servers(stack, arguments), arguments))
    table = [["case", "system", "median", "ratio to the first (range of rounds)"]]
    for row, systems in figures.items():
        baseline = next(iter(systems.values()))
        for system, rounds in systems.items():
            ratios = list(map(truediv, rounds, baseline, strict=False))
            ratio = f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
            table.append([row, system, f"{median(rounds):.0f}", "" if rounds is baseline else ratio])
    return Result(columns(table), {"schema": SCHEMA, "settings": runner.settings(arguments), "rows": figures})


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=3, has_directory=False)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES[:-1])
    parser.add_argument("--messages", type=runner.positive_int, default=10_000, metavar="N")
    parser.add_argument(
        "--dbos",
        type=Path,
        metavar="PYTHON",
        help="also measure DBOS, using this Python interpreter",
    )
    return runner.run(_benchmark, parser.parse_args(argv))


if __name__ == "__main__":
    sys.exit(main())
