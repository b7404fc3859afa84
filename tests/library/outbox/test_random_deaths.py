"""Services, relays, the database and a node of the coordinator are killed at random. At the end each sale has
one effect, in the order of its key, or is reversed."""

import json
import random
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from quorumlog import outbox
from tests.library.outbox import shop
from tests.library.outbox.processes import DEADLINE_S, Process, ending, node, subscribe
from tests.support.ports import free_ports
from tests.support.servers import Mariadb, Postgres, Server

TABLES = ("sales", "effects", "reversals")
END = 2 * shop.SALES * len(shop.KEYS + shop.TOPIC_KEYS)


def driver_of(database: Server) -> str:
    """Return how the shop connects."""
    if isinstance(database, Postgres):
        return "psycopg " + json.dumps({"conninfo": database.url})
    options = {"unix_socket": database.socket, "user": "root", "database": "shop", "ssl_disabled": True}
    return "pymysql " + json.dumps(options)


def progress() -> int:
    """Return how many sales there are, and how many of them are finished."""
    return sum(len(numbers) for table in TABLES for numbers in rows(table).values())


def wait_for_progress(goal: int) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while progress() < min(goal, END):
        assert time.monotonic() < deadline, outbox.status(shop.connect)
        time.sleep(0.05)  # the polling interval


def rows(table: str) -> dict[str, list[int]]:
    found = defaultdict(list)
    connection = shop.connect()
    cursor = connection.cursor()
    cursor.execute(f"SELECT name, number FROM {table} ORDER BY place")  # noqa: S608
    for name, number in cursor.fetchall():
        found[name].append(number)
    connection.close()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Postgres, Mariadb])
def test_random_deaths(
    servers: Callable[[type[Server]], Server],
    kind: type[Server],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    database = servers(kind)
    if kind is Mariadb:
        database.shut_down()
        database.start()
    service, coordinator = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with ExitStack() as all_ends:
        monkeypatch.setenv("SHOP", driver_of(database))
        monkeypatch.setenv("SHOP_URL", service)
        monkeypatch.setattr(shop, "URL", service)
        monkeypatch.setenv("QUORUMLOG_COORDINATOR", coordinator)
        shop.create()
        module = "tests.library.outbox.shop"
        victims = [database, node(tmp_path, coordinator), Process(tmp_path, module, "serve")]
        victims += [Process(tmp_path, module, "relay") for _ in range(2)]
        for process in victims[1:]:
            all_ends.enter_context(ending(process))
        subscribe(coordinator, f"{shop.URL}/do")
        victims.append(all_ends.enter_context(ending(Process(tmp_path, module, "sell"))))
        while (before := progress()) < END:
            victim = random.choice(victims)
            victim.kill()
            victim.start()
            wait_for_progress(before + random.randint(1, 10))
        wait_for_progress(END)
        sales, effects, reversals = map(rows, TABLES)
        deadline = time.monotonic() + DEADLINE_S
        while outbox.status(shop.connect).waiting:  # the last outcome may not be written yet
            assert time.monotonic() < deadline, outbox.status(shop.connect)
            time.sleep(0.05)  # the polling interval
    everything = list(range(1, shop.SALES + 1))
    assert sales == dict.fromkeys(shop.KEYS + shop.TOPIC_KEYS, everything)
    assert {key: effects[key] for key in shop.TOPIC_KEYS} == dict.fromkeys(shop.TOPIC_KEYS, everything)
    for key in shop.KEYS:
        assert sorted(effects[key] + reversals[key]) == everything
        assert (effects[key], reversals[key]) == (sorted(effects[key]), sorted(reversals[key]))
        assert not any(map(shop.is_refused, effects[key]))
