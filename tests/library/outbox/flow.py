"""The processes of the flow through a broker. Each kills itself at the step that it is told.

    python -m tests.library.outbox.flow shop|relay|participant|function|batches [STEP before|after]

The last three are the forms of the account service, which consumes the orders. `batches` shares transactions.
A step is a transaction, which is recognized by one of its statements. The process dies before or after its
commit. FLOW has the addresses and the seed as JSON. The databases are in the current directory, unless FLOW
names a server for the account's.
"""

import json
import os
import re
import signal
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from threading import Thread
from typing import Any

from aiohttp import web

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, outbox
from quorumlog.outbox.brokers import rabbitmq_reader
from quorumlog.outbox.relay import leases, poller
from tests.support.servers import KINDS

_RELAY_STEPS = {"claim": r"SET lease = '\w", "finish": "SET state = 'sent'"}
_CONSUMER_STEPS = {
    **_RELAY_STEPS,
    "store": "INSERT INTO quorumlog_outbox",
    "pay": "UPDATE dtm_barrier SET reason = 'msg'",
    "refuse": "dtm_barrier .*['\"]refused",
    "give-up": "SET state = 'asking'",
    "check-back": "INSERT INTO dtm_barrier .*'rollback'",
    "decide": "SET state = 'reversing'",
    "reversed": "SET state = 'reversed'",
}
STEPS = {
    "shop": {"order": "INSERT INTO orders", "cancel": "INSERT INTO cancellations"},
    "relay": _RELAY_STEPS,
    "participant": _CONSUMER_STEPS,
    "function": _CONSUMER_STEPS,
    "batches": {**_CONSUMER_STEPS, "batch": "DELETE FROM dtm_barrier"},
}
FATES = ("pay", "refuse", "fail", "lose the answer")
KEYS = 6


def commit_or_die(statements: list[str], commit: Callable[[], None]) -> None:
    role, step, when = [*sys.argv[1:], "", ""][:3]
    is_step = step and any(re.search(STEPS[role][step], each) for each in statements)
    statements.clear()
    if not (is_step and when == "before"):
        commit()
    if is_step:
        os.kill(os.getpid(), signal.SIGKILL)


class Dying(sqlite3.Connection):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.execute("PRAGMA synchronous = OFF")
        self.statements: list[str] = []
        self.set_trace_callback(self.statements.append)

    def commit(self) -> None:
        commit_or_die(self.statements, super().commit)


def dying_on_server(kind: str, directory: str) -> Any:
    """Open a connection of psycopg or PyMySQL. Both can show a statement with its values."""
    connection, statements = KINDS[kind].connection(directory)(), []
    base = import_module("psycopg").ClientCursor if kind == "postgres" else connection.cursorclass

    class Tracing(base):
        def execute(self, query: str, values: Any = None, **options: Any) -> Any:
            statements.append(self.mogrify(query, values))
            return super().execute(query, values, **options)

    connection.cursor_factory = connection.cursorclass = Tracing
    connection.commit = partial(commit_or_die, statements, connection.commit)
    return connection


shop = partial(sqlite3.connect, "shop.db", timeout=60, factory=Dying)


def account() -> Any:
    server = json.loads(os.environ["FLOW"])["server"]
    return dying_on_server(*server) if server else sqlite3.connect("account.db", timeout=60, factory=Dying)


def sell(flow: dict[str, Any]) -> None:
    """Keep a few orders unfinished until the file `closed` exists. Then create the file `sold`."""
    while not Path("closed").exists():
        with closing(shop()) as connection, closing(account()) as other:
            [(count,)] = connection.execute("SELECT COUNT(*) FROM orders")
            (cursor := other.cursor()).execute("SELECT COUNT(*) FROM quorumlog_outbox WHERE is_open = 0")
            [(finished,)] = cursor.fetchall()
            if count - finished < 12:
                fate = Random(f"{flow['seed']} {count}").choice(FATES)
                message_id = outbox.add(connection, flow["source"], [count, fate], key=count % KEYS)
                connection.execute("INSERT INTO orders VALUES (?, ?, ?)", [count, fate, message_id])
                connection.commit()
        time.sleep(0.05)  # the pause between two orders
    Path("sold").touch()


def run_shop(flow: dict[str, Any]) -> None:
    def cancel(cursor: sqlite3.Cursor, order: list[Any], request: web.Request) -> None:
        reversal = outbox.Reversal.from_request(request.query, request.headers)
        cursor.execute("INSERT INTO cancellations VALUES (?, ?)", [order[0], reversal.cause])
        reversal.record(cursor)

    Thread(target=sell, args=[flow], daemon=True).start()
    app = web.Application()
    app.router.add_post("/cancel", aiohttp_participant(shop)(cancel))
    web.run_app(app, host="127.0.0.1", port=flow["shop"], print=None)


def run_relay(flow: dict[str, Any]) -> None:
    with outbox.Relay(shop, timeout_s=2, poll_s=0.05, **flow["broker"]):
        signal.pause()


def pay(cursor: Any, order: list[Any]) -> None:
    cursor.execute(f"INSERT INTO payments (number) VALUES ({order[0]:d})")  # noqa: S608
    if order[1] == "refuse":
        raise Refused("not enough money")
    if order[1] == "fail":
        raise web.HTTPInternalServerError


def consumer(flow: dict[str, Any], handler: Any, **options: Any) -> outbox.Consumer:
    options |= {"reverse": f"http://127.0.0.1:{flow['shop']}/cancel", "failures_max": 2}
    options |= {"timeout_s": 2, "poll_s": 0.05, **flow["broker"]}
    return outbox.Consumer(account, flow["source"], handler, name="account", **options)


def run_participant(flow: dict[str, Any]) -> None:
    async def pay_and_answer(request: web.Request) -> web.StreamResponse:
        response = await participant(request)
        return web.Response(status=500) if (await request.json())[1] == "lose the answer" else response

    participant, url, app = (
        aiohttp_participant(account)(pay),
        f"http://127.0.0.1:{flow['account']}",
        web.Application(),
    )
    app.add_routes([web.post("/pay", pay_and_answer), web.get("/was_paid", aiohttp_check_back(account))])
    with consumer(flow, f"{url}/pay", check_back=f"{url}/was_paid"):
        web.run_app(app, host="127.0.0.1", port=flow["account"], reuse_port=True, print=None)


def run_function(flow: dict[str, Any]) -> None:
    consumer(flow, pay, share_transactions=flow["shares"]).serve()


if __name__ == "__main__":
    poller.LEASE_MARGIN_S, leases.BACKOFF_S_MAX, rabbitmq_reader.STANDBY_S = 0.5, 0.2, 0.2
    roles = {
        "shop": run_shop,
        "relay": run_relay,
        "participant": run_participant,
    }
    roles.get(sys.argv[1], run_function)(json.loads(os.environ["FLOW"]))
