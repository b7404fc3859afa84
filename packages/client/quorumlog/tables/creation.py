"""What every `create_table` does: it creates what is missing, and checks what exists.

It reads the catalog first, because even CREATE ... IF NOT EXISTS needs the privilege to create, and may wait
for open transactions. Workers that start together take no lock, which would not work alike in all databases
and through connection poolers. Instead, a worker whose DDL fails reads the catalog again, and finds what the
faster one has created.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from functools import partial
from typing import Final

from ..databases import Database, Source, transact, use
from .catalog import Existing, describe
from .definitions import BARRIER, Table

logger = logging.getLogger("quorumlog.tables")

_MISSING: Final = frozenset(
    {
        1054,  # MySQL and MariaDB: no such column
        1142,  # no privilege, which they also say of a table that does not exist
        1146,  # no such table
        "42703",  # PostgreSQL: no such column
        "42P01",  # no such table
    }
)


class UnusableTable(RuntimeError):
    """A table of the library is missing and cannot be created, or is defined in a way that cannot work.

    The message says what to change in the database. No existing table or row was changed.
    """


def create(source: Source, *tables: Table) -> Awaitable[None] | None:
    """Make sure that the tables exist and can work. Returns a coroutine if the database is asynchronous.

    Raises UnusableTable.
    """

    async def create_all(database: Database) -> None:
        for number, table in enumerate(tables):
            existing = await _look(database, table) or await _create(database, *tables[number:])
            if problem := _problem(table, existing):
                raise UnusableTable(
                    f"the table {table.name} cannot work: {problem}. {_command(database, table)} prints the"
                    " definition that it needs"
                )
            await _add_indexes(database, table, existing)

    created: Awaitable[None] | None = use(source, create_all)
    return created


def may_be_missing(database: Database, error: Exception) -> bool:
    """Return whether a query's error may mean that its table is missing, or has other columns."""
    if database.is_sqlite:
        return "no such " in str(error)
    return not _MISSING.isdisjoint(database.error_codes(error))


async def _look(database: Database, table: Table) -> Existing | None:
    database.only_reads = True
    try:
        return await transact(database, lambda database: describe(database, table.name))
    finally:
        database.only_reads = False


async def _create(database: Database, table: Table, *following: Table) -> Existing:
    """Create a table and return it. If that is not possible, the advice covers the following ones too."""
    failure = await _attempt(database, table.statements(_dialect(database)))
    existing = await _look(database, table)
    if existing is None:
        raise UnusableTable(
            f"the table {table.name} is missing or not accessible, and could not be created"
            f" ({_reason(database, failure)}). Create it in a migration, and grant access to it:"
            f" {_command(database, table, *following)} prints the DDL"
        ) from failure
    return existing


def _problem(table: Table, existing: Existing) -> str:
    """Return why an existing table cannot work, or ""."""
    if missing := [column for column in table.columns if column not in existing.columns]:
        lack = f"it lacks the columns {', '.join(missing)}"
        if table is BARRIER and "create_time" in existing.columns:
            return f"it is the table of DTM's own client, and {lack}. Rename it, or use another schema"
        return lack
    if existing.engine_without_transactions:
        return f"its engine {existing.engine_without_transactions} has no transactions. Convert it to InnoDB"
    if inexact := sorted(table.key_columns & existing.inexact.keys()):
        return (
            f"{existing.inexact[inexact[0]]} makes different values of {', '.join(inexact)} equal, such as"
            " those that differ in case. Use a case-sensitive type and collation"
        )
    if not any(index.is_unique and {*index.columns} == {*table.primary_key} for index in existing.indexes):
        return f"it lacks the primary key ({', '.join(table.primary_key)})"
    return ""


async def _add_indexes(database: Database, table: Table, existing: Existing) -> None:
    """Add the missing indexes if possible, and otherwise log a warning: the table works without them."""

    def missing(existing: Existing) -> list[str]:
        present = {index.columns for index in existing.indexes}
        names = (name for name, columns in table.indexes.items() if columns not in present)
        return [table.create_index(_dialect(database), name) for name in names]

    if not missing(existing):
        return
    failure = await _attempt(database, missing(existing))
    if statements := missing(await _look(database, table) or existing):
        logger.warning(
            "the table %s is slow because it lacks indexes, which could not be created (%s)."
            " As its owner, run: %s",
            *(table.name, _reason(database, failure), "; ".join(statements)),
        )


async def _attempt(database: Database, statements: list[str]) -> Exception | None:
    """Run DDL statements, and return the database's error if they fail."""
    try:
        await transact(database, partial(_run, statements))
    except Exception as error:
        if database.driver_error(error) is None:
            raise
        return error
    return None


async def _run(statements: list[str], database: Database) -> None:
    """Run DDL statements with a lock timeout: while they wait for a table, its writers wait behind them."""
    await database.limit_lock_waits()
    for statement in statements:
        await database.execute(statement)


def _dialect(database: Database) -> str:
    """Return the dialect of the DDL. MariaDB understands that of MySQL."""
    return "sqlite" if database.is_sqlite else "mysql" if database.is_mysql else "postgresql"


def _command(database: Database, *tables: Table) -> str:
    return f"`python -m quorumlog tables {_dialect(database)} {' '.join(table.name for table in tables)}`"


def _reason(database: Database, failure: Exception | None) -> str:
    """Return the first line of the database's error."""
    if failure is None:
        return "something else has that name"
    return str(database.driver_error(failure)).partition("\n")[0]
