"""Reads how an existing table is defined from the database's catalog.

That needs no privilege beyond using the table, and does not wait for transactions that use it.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Any, Final, NamedTuple

from ..databases import Database


class Index(NamedTuple):
    columns: tuple[str, ...]
    is_unique: bool


class Existing(NamedTuple):
    """What the catalog says about a table."""

    columns: set[str]
    indexes: list[Index]
    """These include the primary key."""
    inexact: dict[str, str]
    """The collation or type of each column that takes different strings, such as "a" and "A", as equal."""
    engine_without_transactions: str = ""


async def describe(database: Database, name: str) -> Existing | None:
    """Return the table that the service is to use under this name, or None if it has to be created."""
    read = _sqlite if database.is_sqlite else _mysql if database.is_mysql else _postgresql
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

_POSTGRESQL_NEEDS_ITS_OWN: Final = """
SELECT 1 FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid = to_regclass(?) AND nspname <> current_schema()
AND has_schema_privilege(current_schema(), 'CREATE')
AND NOT (current_schema() = current_user AND strpos(current_setting('search_path'), '$user') > 0)"""
"""With a search_path such as "tenant, public", the first schema gets its own tables if the service may create
them. A schema that is first only because of the default "$user" does not."""


async def _postgresql(database: Database, name: str) -> Existing | None:
    # In this order, a table that is created in a later schema meanwhile is not taken for the tenant's own.
    columns = dict(await database.select(_POSTGRESQL_COLUMNS, name))
    if not columns or await database.select(_POSTGRESQL_NEEDS_ITS_OWN, name):
        return None
    indexes = _indexes(await database.select(_POSTGRESQL_INDEXES, name))
    return Existing(set(columns), indexes, {column: how for column, how in columns.items() if how})


async def _mysql(database: Database, name: str) -> Existing | None:
    async def select(what: str, view: str, rest: str = "") -> list[tuple[Any, ...]]:
        return await database.select(
            f"SELECT {what} FROM information_schema.{view}"  # noqa: S608 - only names
            f" WHERE table_schema = DATABASE() AND table_name = ? {rest}",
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
    return Existing(set(columns), _indexes(parts), inexact, engines[0][0] if engines else "")


_SQLITE_INDEXES: Final = """
SELECT list.name, list."unique", lower(part.name), upper(part.coll)
FROM pragma_index_list(?) list, pragma_index_xinfo(list.name) part
WHERE part.key AND NOT list.partial ORDER BY list.name, part.seqno"""


async def _sqlite(database: Database, name: str) -> Existing | None:
    columns = dict(await database.select("SELECT lower(name), pk FROM pragma_table_info(?)", name))
    if not columns:
        return None
    parts = await database.select(_SQLITE_INDEXES, name)
    indexes = _indexes(part[:3] for part in parts)
    # An INTEGER PRIMARY KEY has no index of its own.
    indexes.append(Index(tuple(column for column, is_key in columns.items() if is_key), is_unique=True))
    return Existing(set(columns), indexes, {column: how for *_, column, how in parts if how == "NOCASE"})


def _indexes(parts: Iterable[tuple[Any, ...]]) -> list[Index]:
    """Group rows that have the name of an index, whether it is unique, and one of its columns."""
    return [
        Index(tuple(column for *_, column in rows), bool(is_unique))
        for (_, is_unique), rows in groupby(parts, lambda part: part[:2])
    ]
