"""The processes of outbox_flow.py: the shop's relay, and the account in each of its forms.

    python bench/outbox_application.py ROLE DATABASE KAFKA SHOP_PORT ACCOUNT_PORT

It needs only the client library, so the roles `relay` and `url` also run with that of release 0.10.0.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from functools import partial
from typing import Any
from urllib.request import urlopen

from psycopg_pool import ConnectionPool

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, outbox

ROLE, DATABASE, KAFKA, SHOP_PORT, ACCOUNT_PORT = sys.argv[1:]
REVERSE = f"http://127.0.0.1:{SHOP_PORT}/cancel"
pool = ConnectionPool(DATABASE, min_size=4, max_size=12, open=True)


def pay(cursor: Any, order: dict[str, float]) -> None:
    if order["number"] % 20 == 19:
        raise Refused("not enough money")
    cursor.execute("INSERT INTO payments VALUES (%s, %s)", [order["number"], time.time() - order["at"]])


def relay() -> None:
    asyncio.run(outbox.Relay(pool, kafka=KAFKA).run(asyncio.Event()))


def function() -> None:
    outbox.Consumer(pool, "kafka://orders", pay, name="account", reverse=REVERSE, kafka=KAFKA).serve()


async def url() -> None:
    from aiohttp import web

    app, base = web.Application(), f"http://127.0.0.1:{ACCOUNT_PORT}"
    app.add_routes(
        [web.post("/pay", aiohttp_participant(pool)(pay)), web.get("/paid", aiohttp_check_back(pool))]
    )
    serving = web.AppRunner(app)
    await serving.setup()
    await web.TCPSite(serving, "127.0.0.1", int(ACCOUNT_PORT)).start()
    settings: dict[str, Any] = {"reverse": REVERSE, "check_back": f"{base}/paid", "kafka": KAFKA}
    await outbox.Consumer(pool, "kafka://orders", f"{base}/pay", name="account", **settings).run(
        asyncio.Event()
    )


def plain_loop() -> None:
    from confluent_kafka import Consumer

    settings = {"group.id": "account", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": KAFKA} | settings)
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


{"relay": relay, "function": function, "url": lambda: asyncio.run(url()), "plain loop": plain_loop}[ROLE]()
