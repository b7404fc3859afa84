"""A service with an outbox."""

import asyncio
import sqlite3
from bisect import bisect_left
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from quorumlog import outbox
from quorumlog.outbox.table import now_ms
from quorumlog.transactions import new_gid


def connect_fast(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, timeout=60)
    connection.execute("PRAGMA synchronous = OFF")  # no test simulates a power cut
    return connection


class Producer:
    """A service that adds messages to its database."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self.connect = connect
        outbox.create_table(connect)

    def add(self, url: str, payloads: Any, **options: Any) -> list[str]:
        with closing(self.connect()) as connection:
            ids = [outbox.add(connection, url, payload, **options) for payload in payloads]
            connection.commit()
            return ids

    def store(
        self, urls: Iterable[str], key: Callable[[int], str] = lambda index: "", **columns: Any
    ) -> None:
        """Insert a row for each URL, without the checks of `add`, and much faster."""
        rows = []
        for index, url in enumerate(urls):
            gid, now = new_gid(), now_ms()
            row = {"id": gid, "message_key": key(index) or gid, "url": url, "payload": str(index)}
            row |= {
                "state": "waiting",
                "is_open": 1,
                "failures_max": 10,
                "failures": 0,
                "may_have_arrived": 0,
            }
            row |= dict.fromkeys(("check_back", "reverse_url", "reason", "lease"), "")
            rows.append(row | {"due_unix_ms": now, "created_unix_ms": now} | columns)
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            marker = "?" if isinstance(connection, sqlite3.Connection) else "%s"
            names, markers = ", ".join(rows[0]), ", ".join([marker] * len(rows[0]))
            insert = f"INSERT INTO quorumlog_outbox ({names}) VALUES ({markers})"  # noqa: S608
            cursor.executemany(insert, [tuple(row.values()) for row in rows])
            connection.commit()

    def execute(self, sql: str) -> None:
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(sql)
            connection.commit()

    def relay(self, **options: Any) -> outbox.Relay:
        return outbox.Relay(self.connect, **{"poll_s": 0.01, "timeout_s": 20.0, **options})

    def status(self) -> outbox.Status:
        return outbox.status(self.connect)

    def is_done(self) -> bool:
        """Look without a lock, for which a relay would have to wait."""
        return not self.select("SELECT 1 FROM quorumlog_outbox WHERE is_open = 1")

    def states(self) -> list[str]:
        return [state for (state,) in self.select("SELECT state FROM quorumlog_outbox ORDER BY number")]

    def select(self, sql: str) -> list[Any]:
        with closing(self.connect()) as connection, closing(connection.cursor()) as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())


def largest_payload(url: str, character: str, **options: Any) -> str:
    """Return the longest string of this character that `add` accepts."""

    def is_refused(length: int) -> bool:
        try:
            outbox.add(connection, url, character * length, **options)
        except ValueError:
            return True
        connection.rollback()
        return False

    with closing(sqlite3.connect(":memory:")) as connection:
        outbox.create_table(connection)
        return character * (bisect_left(range(1 << 20), True, key=is_refused) - 1)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the condition is in a database
            await asyncio.sleep(0.002)
