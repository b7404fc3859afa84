"""The implementation of every `create_table`: create missing tables and validate existing ones.

The catalog is read first, because even CREATE ... IF NOT EXISTS needs the CREATE privilege and may wait for
open transactions. Workers that start together take no lock, since locks are not portable across databases and
connection poolers. Instead, a worker whose DDL fails rereads the catalog and finds what the faster worker
created.

An existing table's definition is read from the catalog, which needs no privilege beyond using the table and
does not wait for transactions on it.
"""

import logging
from collections.abc import Awaitable, Iterable
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple

from ..databases import Database, Source, transact, use
from .definitions import BARRIER, Table

_MISSING: Final = frozenset(
    {
        1054,  # MySQL and MariaDB: no such column
        1142,  # no privilege, also reported for a table that does not exist
        1146,  # no such table
        "42703",  # PostgreSQL: no such column
        "42P01",  # no such table
    }
)

logger = logging.getLogger("quorumlog.tables")


class UnusableTable(RuntimeError):
    """A library table is missing and cannot be created, or its definition is unusable.

    The message explains what to change in the database. No existing table or row was changed.
    """


def create(source: Source, *tables: Table) -> Awaitable[None] | None:
    """Ensure that the tables exist and are usable. Returns a coroutine if the database is asynchronous.

    Raises UnusableTable.
    """

    async def create_all(database: Database) -> None:
        for number, table in enumerate(tables):
            existing = await _inspect(database, table) or await _create(database, *tables[number:])
            if problem := _find_problem(table, existing):
                raise UnusableTable(
                    f"table {table.name} is unusable: {problem}. {_command(database, table)} prints the"
                    " required definition"
                )
            await _add_indexes(database, table, existing)

    created: Awaitable[None] | None = use(source, create_all)
    return created


def may_be_missing(database: Database, error: Exception) -> bool:
    """Return whether a query's error may mean that its table is missing, or has the wrong columns."""
    if database.is_sqlite:
        return "no such " in str(error)
    return not _MISSING.isdisjoint(database.error_codes(error))


async def _inspect(database: Database, table: Table) -> TableInfo | None:
    database.is_read_only = True
    try:
        return await transact(database, lambda database: describe(database, table.name))
    finally:
        database.is_read_only = False


async def _create(database: Database, table: Table, *following: Table) -> TableInfo:
    """Create a table and describe it. On failure, the error's advice also covers the `following` tables."""
    failure = await _try_ddl(database, table.statements(_dialect(database)))
    existing = await _inspect(database, table)
    if existing is None:
        raise UnusableTable(
            f"the table {table.name} is missing or not accessible, and could not be created"
            f" ({_reason(database, failure)}). Create it in a migration, and grant access to it:"
            f" {_command(database, table, *following)} prints the DDL"
        ) from failure
    return existing


def _find_problem(table: Table, existing: TableInfo) -> str | None:
    if missing := [column for column in table.columns if column not in existing.columns]:
        message = f"it lacks the columns {', '.join(missing)}"
        if table is BARRIER and "create_time" in existing.columns:
            return f"it belongs to DTM's own client, and {message}. Rename it, or use another schema"
        return message
    if existing.engine_without_transactions:
        return f"its engine {existing.engine_without_transactions} is not transactional. Convert it to InnoDB"
    if inexact := sorted(table.key_columns & existing.inexact.keys()):
        return (
            f"{existing.inexact[inexact[0]]} treats distinct values of {', '.join(inexact)} as equal, such as"
            " those that differ in case. Use a case-sensitive type and collation"
        )
    if not any(index.is_unique and {*index.columns} == {*table.primary_key} for index in existing.indexes):
        return f"it lacks the primary key ({', '.join(table.primary_key)})"
    return None


async def _add_indexes(database: Database, table: Table, existing: TableInfo) -> None:
    """Add the missing indexes if possible, and otherwise log a warning: the table works without them."""

    def missing(existing: TableInfo) -> list[str]:
        present = {index.columns for index in existing.indexes}
        names = (name for name, columns in table.indexes.items() if columns not in present)
        return [table.create_index(_dialect(database), name) for name in names]

    if not missing(existing):
        return
    failure = await _try_ddl(database, missing(existing))
    if statements := missing(await _inspect(database, table) or existing):
        logger.warning(
            "the table %s is slow because it lacks indexes, which could not be created (%s)."
            " As its owner, run: %s",
            *(table.name, _reason(database, failure), "; ".join(statements)),
        )


async def _try_ddl(database: Database, statements: list[str]) -> Exception | None:
    """Run DDL statements, and return the database's error if they fail."""
    try:
        await transact(database, partial(_run, statements))
    except Exception as error:
        if database.driver_error(error) is None:
            raise
        return error
    return None


async def _run(statements: list[str], database: Database) -> None:
    """Run DDL statements with a lock timeout: while they wait for a table, they block its writers."""
    await database.limit_lock_waits()
    for statement in statements:
        await database.execute(statement)


def _dialect(database: Database) -> str:
    """Return the dialect of the DDL. MariaDB accepts MySQL's."""
    return "sqlite" if database.is_sqlite else "mysql" if database.is_mysql else "postgresql"


def _command(database: Database, *tables: Table) -> str:
    return f"`python -m quorumlog tables {_dialect(database)} {' '.join(table.name for table in tables)}`"


def _reason(database: Database, failure: Exception | None) -> str:
    if failure is None:
        return "another object has that name"
    return str(database.driver_error(failure)).partition("\n")[0]


class Index(NamedTuple):
    columns: tuple[str, ...]
    is_unique: bool


class TableInfo(NamedTuple):
    """A table as described by the catalog."""

    columns: set[str]
    indexes: list[Index]
    """The indexes, including the primary key."""
    inexact: dict[str, str]
    """The collation or type of each column that treats different strings, such as "a" and "A", as equal."""
    engine_without_transactions: str = ""


async def describe(database: Database, name: str) -> TableInfo | None:
    """Describe the table that the service will use under this name, or return None if it must be created."""
    read = _read_sqlite if database.is_sqlite else _read_mysql if database.is_mysql else _read_postgresql
    return await read(database, name)


_POSTGRESQL_COLUMNS: Final = """
SELECT attname, CASE WHEN typname = 'citext' THEN typname WHEN NOT collisdeterministic THEN collname END
FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
LEFT JOIN pg_collation ON pg_collation.oid = attcollation
WHERE attrelid = to_regclass(?) AND attnum > 0"""

_POSTGRESQL_INDEXES: Final = """
SELECT indexrelid, indisunique, attname
FROM pg_index CROSS JOIN unnest(indkey) WITH ORDINALITY AS part (number, place)
JOIN pg_attribute ON attrelid = indrelid AND attnum = part.number
WHERE indrelid = to_regclass(?) AND indpred IS NULL ORDER BY indexrelid, part.place"""

_POSTGRESQL_NEEDS_TENANT_TABLE: Final = """
SELECT 1 FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid = to_regclass(?) AND nspname <> current_schema()
AND has_schema_privilege(current_schema(), 'CREATE')
AND NOT (current_schema() = current_user AND strpos(current_setting('search_path'), '$user') > 0)"""
"""With a search_path such as "tenant, public", the first schema gets its own tables if the service may create
them. A schema that is first only because of the default "$user" does not."""


async def _read_postgresql(database: Database, name: str) -> TableInfo | None:
    # In this order, a table created concurrently in a later schema is not mistaken for the tenant's.
    columns = dict(await database.select(_POSTGRESQL_COLUMNS, name))
    if not columns or await database.select(_POSTGRESQL_NEEDS_TENANT_TABLE, name):
        return None
    indexes = _indexes(await database.select(_POSTGRESQL_INDEXES, name))
    return TableInfo(set(columns), indexes, {column: cause for column, cause in columns.items() if cause})


async def _read_mysql(database: Database, name: str) -> TableInfo | None:
    async def select(fields: str, view: str, suffix: str = "") -> list[tuple[Any, ...]]:
        return await database.select(
            f"SELECT {fields} FROM information_schema.{view}"  # noqa: S608 - only names
            f" WHERE table_schema = DATABASE() AND table_name = ? {suffix}",
            name,
        )

    columns = dict(await select("LOWER(column_name), collation_name", "columns"))
    if not columns:
        return None
    parts = await select(
        "index_name, non_unique = 0, LOWER(column_name)", "statistics", "ORDER BY index_name, seq_in_index"
    )
    engines = await select(
        "engine",
        "tables",
        "AND engine IN (SELECT engine FROM information_schema.engines WHERE transactions = 'NO')",
    )
    inexact = {
        column: collation
        for column, collation in columns.items()
        if collation and (collation.endswith("_ci") or "_ai_" in collation)
    }
    return TableInfo(set(columns), _indexes(parts), inexact, engines[0][0] if engines else "")


_SQLITE_INDEXES: Final = """
SELECT list.name, list."unique", lower(part.name), upper(part.coll)
FROM pragma_index_list(?) list, pragma_index_xinfo(list.name) part
WHERE part.key AND NOT list.partial ORDER BY list.name, part.seqno"""


async def _read_sqlite(database: Database, name: str) -> TableInfo | None:
    columns = dict(await database.select("SELECT lower(name), pk FROM pragma_table_info(?)", name))
    if not columns:
        return None
    parts = await database.select(_SQLITE_INDEXES, name)
    indexes = _indexes(part[:3] for part in parts)
    # An INTEGER PRIMARY KEY has no index of its own.
    indexes.append(Index(tuple(column for column, is_key in columns.items() if is_key), is_unique=True))
    return TableInfo(set(columns), indexes, {column: coll for *_, column, coll in parts if coll == "NOCASE"})


def _indexes(parts: Iterable[tuple[Any, ...]]) -> list[Index]:
    """Group rows of (index name, is unique, column) into indexes."""
    return [
        Index(tuple(column for *_, column in rows), bool(is_unique))
        for (_, is_unique), rows in groupby(parts, lambda part: part[:2])
    ]
