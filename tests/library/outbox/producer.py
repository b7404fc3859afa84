"""A service with an outbox."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from quorumlog import outbox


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


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the condition is in a database
            await asyncio.sleep(0.002)
