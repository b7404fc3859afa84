"""A shop whose processes a test kills: it sells, and is also the consumer of its own messages.

    python -m tests.library.outbox.shop sell|serve|relay

Each sale is a row, with the next number of its key, and a message. The service stores one effect for each
message. It refuses every seventh, and then the reverse operation of the sale is due. The environment has the
driver and its arguments in SHOP, such as 'psycopg {"dbname": "test"}', and the address of the service in
SHOP_URL.
"""

import json
import os
import random
import sys
import time
from contextlib import closing
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

from aiohttp import web

from quorumlog import Refused, aiohttp_check_back, aiohttp_participant, create_table, outbox
from quorumlog.outbox.relay import leases, poller

KEYS = [f"key-{number}" for number in range(4)]
TOPIC_KEYS = [f"topic-{number}" for number in range(1)]
SALES = 14
"""For each key."""
URL = os.environ.get("SHOP_URL", "")


def connect() -> Any:
    driver, _, options = os.environ["SHOP"].partition(" ")
    return import_module(driver).connect(**json.loads(options))


def is_refused(number: int) -> bool:
    return number % 7 == 0


def create() -> None:
    create_table(connect)
    outbox.create_table(connect)
    with closing(connect()) as connection, closing(connection.cursor()) as cursor:
        cursor.execute("DELETE FROM quorumlog_outbox")  # earlier tests have used the same database
        cursor.execute("CREATE TABLE numbers (name VARCHAR(20) PRIMARY KEY, last INTEGER)")
        for table_name in ("sales", "effects", "reversals"):
            cursor.execute(f"CREATE TABLE {table_name} (place SERIAL, name VARCHAR(20), number INTEGER)")
        cursor.executemany("INSERT INTO numbers VALUES (%s, 0)", [(key,) for key in KEYS + TOPIC_KEYS])
        connection.commit()


def sell() -> None:
    """Sell until all is sold, whatever happens to the database."""
    keys = KEYS + TOPIC_KEYS
    while keys:
        key = random.choice(keys)
        try:
            with closing(connect()) as connection, closing(connection.cursor()) as cursor:
                cursor.execute("UPDATE numbers SET last = last + 1 WHERE name = %s", [key])
                cursor.execute("SELECT last FROM numbers WHERE name = %s", [key])
                [number] = cursor.fetchone()
                if number > SALES:
                    keys.remove(key)
                    continue
                cursor.execute("INSERT INTO sales (name, number) VALUES (%s, %s)", [key, number])
                if key in TOPIC_KEYS:
                    outbox.add(cursor, "topic://sales", [key, number], key=key)
                else:
                    urls = {"reverse": f"{URL}/reverse", "check_back": f"{URL}/was_done"}
                    outbox.add(cursor, f"{URL}/do", [key, number], key=key, failures_max=3, **urls)
                connection.commit()
        except Exception:  # of the database, which is killed now and then
            time.sleep(0.05)  # the backoff between two attempts


@aiohttp_participant(connect)
def do(cursor: Any, sale: list[Any]) -> None:
    key, number = sale
    if is_refused(number) and key in KEYS:
        raise Refused("unlucky")
    cursor.execute("INSERT INTO effects (name, number) VALUES (%s, %s)", sale)


@aiohttp_participant(connect)
def reverse(cursor: Any, sale: list[Any]) -> None:
    cursor.execute("INSERT INTO reversals (name, number) VALUES (%s, %s)", sale)


def serve() -> None:
    app = web.Application()
    check_back = aiohttp_check_back(connect)
    app.add_routes([web.post("/do", do), web.post("/reverse", reverse), web.get("/was_done", check_back)])
    web.run_app(app, host="127.0.0.1", port=urlsplit(URL).port, print=None)


def deliver() -> None:
    """Run a relay whose leases and backoffs are short."""
    poller.LEASE_MARGIN_S = 1.0
    leases.BACKOFF_S_MAX = 0.2
    with outbox.Relay(connect, timeout_s=2, poll_s=0.05):
        time.sleep(3600)  # until it is killed


if __name__ == "__main__":
    {"sell": sell, "serve": serve, "relay": deliver}[sys.argv[1]]()
