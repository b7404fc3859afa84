"""Builds SQL statements for many values or rows."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence, Sized
from contextlib import asynccontextmanager

from .base import Database


async def insert_rows(database: Database, table: str, rows: Sequence[Mapping[str, str | int]]) -> None:
    """Insert rows that have the same columns, in this order and with one statement."""
    if not rows:
        return
    names = list(rows[0])
    into = f"INSERT INTO {table} ({', '.join(names)})"
    if database.is_postgres and len(rows) > 1:  # psycopg would parse thousands of markers in Python
        await database.execute(
            f"{into} SELECT {', '.join(names)} FROM json_populate_recordset(CAST(NULL AS {table}),"  # noqa: S608
            " CAST(CAST(? AS text) AS json)) WITH ORDINALITY ORDER BY ordinality",
            json.dumps(rows),
        )
    else:
        values = ", ".join([f"({markers(names)})"] * len(rows))
        await database.execute(f"{into} VALUES {values}", *(row[name] for row in rows for name in names))


def markers(values: Sized) -> str:
    """Return a `?` for each value, separated by commas."""
    return ", ".join("?" * len(values))


def listed(numbers: Iterable[int]) -> str:
    """Return numbers as SQL, separated by commas. Drivers take longer for as many markers."""
    return ", ".join(str(int(number)) for number in numbers)


@asynccontextmanager
async def without_scans(database: Database) -> AsyncIterator[None]:
    """Have PostgreSQL look up lists of keys in an index. If the block fails, roll the transaction back.

    It would scan a table that it takes for small, because that has no statistics or old ones. And a pooled
    connection keeps such a plan while the table grows.
    """
    if not database.is_postgres:
        yield
        return
    [(before, _)] = await database.select(
        "SELECT current_setting('enable_seqscan'), set_config('enable_seqscan', 'off', true)"
    )
    yield
    await database.select("SELECT set_config('enable_seqscan', ?, true)", before)  # work may follow
