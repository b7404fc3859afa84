"""The processes of outbox_flow.py: the shop's relay, and each variant of the account service.

python bench/outbox_application.py ROLE DATABASE KAFKA SHOP_PORT ACCOUNT_PORT
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.request import urlopen

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, outbox

ROLE, DATABASE, KAFKA, SHOP_PORT, ACCOUNT_PORT = sys.argv[1:]
REVERSE = f"http://127.0.0.1:{SHOP_PORT}/cancel"
GROUP = {"bootstrap.servers": KAFKA, "group.id": f"account-{os.getpid()}"}
"""A new consumer group per run, to avoid waiting for the previous run's killed consumer to time out."""
IS_MYSQL = DATABASE.startswith("mysql")


def open_pool() -> Any:
    if IS_MYSQL:
        from sqlalchemy import create_engine

        return create_engine(DATABASE, pool_size=12)
    from psycopg_pool import ConnectionPool

    return ConnectionPool(DATABASE, min_size=4, max_size=12, open=True)


pool = open_pool()


def pay(handle: Any, order: dict[str, float]) -> None:
    if order["number"] % 20 == 19:
        raise Refused("not enough money")
    execute = handle.exec_driver_sql if IS_MYSQL else handle.execute
    execute("INSERT INTO payments VALUES (%s, %s)", (order["number"], time.time() - order["at"]))


def relay() -> None:
    asyncio.run(outbox.Relay(pool, kafka=KAFKA).run(asyncio.Event()))


def function(**options: Any) -> None:
    options |= {"name": "account", "reverse": REVERSE, "kafka": GROUP}
    outbox.Consumer(pool, "kafka://orders", pay, **options).serve()


async def url() -> None:
    from aiohttp import web

    app, base = web.Application(), f"http://127.0.0.1:{ACCOUNT_PORT}"
    app.add_routes(
        [web.post("/pay", aiohttp_participant(pool)(pay)), web.get("/paid", aiohttp_check_back(pool))]
    )
    serving = web.AppRunner(app)
    await serving.setup()
    await web.TCPSite(serving, "127.0.0.1", int(ACCOUNT_PORT)).start()
    settings: dict[str, Any] = {"reverse": REVERSE, "check_back": f"{base}/paid", "kafka": GROUP}
    await outbox.Consumer(pool, "kafka://orders", f"{base}/pay", name="account", **settings).run(
        asyncio.Event()
    )


def plain_loop() -> None:
    from confluent_kafka import Consumer

    consumer = Consumer(GROUP | {"enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    while True:
        record: Any = consumer.poll(1.0)
        if record is None or record.error():
            continue
        work = partial(pay, order=json.loads(record.value()))
        try:
            outbox.process_once(pool, dict(record.headers())["message-id"], work, consumer="account")
        except Refused:
            urlopen(REVERSE, record.value(), timeout=10).close()
        consumer.commit(message=record)


ROLES: dict[str, Callable[[], None]] = {
    "relay": relay,
    "function": function,
    "concurrency 8": partial(function, concurrency=8),
    "sharing": partial(function, concurrency=8, share_transactions=True),
    "url": lambda: asyncio.run(url()),
    "plain loop": plain_loop,
}
ROLES[ROLE]()
