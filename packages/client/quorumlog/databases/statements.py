"""Builds SQL statements for many values or rows."""

import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence, Sized
from contextlib import asynccontextmanager

from .base import Database


async def insert_rows(database: Database, table: str, rows: Sequence[Mapping[str, str | int]]) -> None:
    """Insert rows with identical columns, in order, using one statement."""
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
    return ", ".join("?" * len(values))


def sql_list(numbers: Iterable[int]) -> str:
    """Return numbers as comma-separated SQL literals, which drivers handle faster than placeholders."""
    return ", ".join(str(int(number)) for number in numbers)


@asynccontextmanager
async def without_scans(database: Database) -> AsyncIterator[None]:
    """Make PostgreSQL use an index for key lists. If the block fails, the caller must roll back.

    With missing or stale statistics, the planner assumes that the table is small and scans it, and a pooled
    connection keeps that plan as the table grows.
    """
    if not database.is_postgres:
        yield
        return
    [(previous, _)] = await database.select(
        "SELECT current_setting('enable_seqscan'), set_config('enable_seqscan', 'off', true)"
    )
    yield
    await database.select("SELECT set_config('enable_seqscan', ?, true)", previous)  # for later statements
