"""Ready-made participants that reserve an amount from a column, and then consume or release it.

    app.post("/stock")(flask_reservations(connect, "stock", key="item", column="free"))

All calls go to this one URL, and the query parameter `op` tells them apart. The payload is `{"key": "apples",
"amount": 3}`. A reserved amount is subtracted from the column, and recorded in the table
`quorumlog_reservations` until it is confirmed or released. Both change in one transaction:

    call               the column                      the table then has
    -----------------  ------------------------------  -------------------------------------
    reserve            subtracts, or refuses           a reservation that expires
    try                subtracts, or refuses           one that belongs to the transaction
    confirm            is unchanged                    nothing
    cancel             gets the amount back            nothing
    action (saga, XA)  subtracts, or refuses           nothing
    compensate         gets the amount back            nothing
    (expiry)           gets the amount back            nothing

`reserve` comes before the distributed transaction begins, and names its reservation in the payload's field
`reservation`. A later `reserve`, `try` or `action` with the same name atomically releases that reservation
and takes the amount for itself. If the reservation has expired, the amount is taken again if it is still
available.

    who crashes                              what is left
    ---------------------------------------  -----------------------------------------------------------------
    the service, before a commit             nothing: the coordinator or the customer retries
    the service, after it                    the effect. The barrier recognizes the retry. A retried `reserve`
                                             replaces the first one
    the customer, after `reserve`            a reservation that expires by the database's clock
    the initiator or the coordinator, later  one that never expires: the coordinator confirms or cancels it

Expired reservations are released when a call needs their amount, or by `return_expired`. Every operation
first locks the row of the service's table, so several processes may do this concurrently.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, overload

from .barrier import Json, check_name, parameter
from .databases import AsyncSource, Database, Source, is_wrong_type, transact, use
from .errors import Refused
from .tables import create_reservations

RESERVED_S: Final = 600
"""The default lifetime of a reservation, from `reserve` until its transaction begins."""
_NUMBER_MAX: Final = 2**63 - 1
_KEY_CHARACTERS_MAX: Final = 120
_ROWS: Final = 100
"""Expired reservations to release in one batch, which keeps locks short. Further batches follow if needed."""

_NAME: Final = r"[^\W\d]\w{0,62}"
_PLACE: Final = re.compile(rf"({_NAME}(?:\.{_NAME})?) ({_NAME}) ({_NAME})")


class _Reservation(NamedTuple):
    """A row of `quorumlog_reservations`."""

    place: str
    """The names of the table, its key and the column, with spaces between them."""
    row_key: str
    """The key as JSON, which tells 7 from "7"."""
    branch_id: str
    """Empty until a transaction takes the reservation over."""
    gid: str
    """The id of the transaction or, until there is one, the name of the reservation."""
    amount: int
    expires_unix_s: int
    """0 if it belongs to a transaction."""


class _Request(NamedTuple):
    """A validated payload."""

    key: str | int
    amount: int
    reservation: str
    """The name of an earlier reservation, or ""."""


class Column:
    """Internal: a column of the service's table from which amounts can be reserved."""

    def __init__(self, table: str, *, key: str, column: str, reserved_s: int) -> None:
        """Raises ValueError for names that would need quotes in SQL."""
        if reserved_s < 1:
            raise ValueError("reserved_s must be at least 1")
        self.name = f"reservations_{table.replace('.', '_')}_{column}"
        """The name of its view in a web framework."""
        self._place = f"{table} {key} {column}"
        _names(self._place)
        self._reserved_s = reserved_s

    async def reserve(self, database: Database, payload: Json) -> Json:
        """Reserve an amount before there is a transaction, and return its lifetime. Raises Refused."""
        request = _parse(payload)
        if not request.reservation:
            raise Refused("the payload needs a name for the reservation")

        async def take(database: Database) -> Json:
            await database.limit_lock_waits()
            await self._reserve(database, request)
            expires_unix_s = await _now(database) + self._reserved_s
            await _insert(database, self._row(request, "", request.reservation, expires_unix_s))
            return {"expires_in_s": self._reserved_s}

        return await transact(database, take)

    async def work(self, database: Database, query: Mapping[str, Any], payload: Json) -> None:
        """Apply the operation that `query` names. The caller provides the barrier. Raises Refused."""
        gid, branch_id, op = (parameter(query, name) for name in ("gid", "branch_id", "op"))
        request = _parse(payload)
        row = self._row(request, branch_id, gid, 0)
        if op == "try":
            await self._reserve(database, request)
            await _insert(database, row)
        elif op == "action":
            await self._reserve(database, request)
        elif op == "compensate":
            await _give_back(database, row)
        elif op in ("confirm", "cancel"):
            await _lock(database, row.place, row.row_key)
            if not await _end(database, row, is_returned=op == "cancel"):
                raise Refused("the reservation is missing in the table quorumlog_reservations")
        else:
            raise Refused(f"{op} is not something that a reservation can do")

    def _row(self, request: _Request, branch_id: str, gid: str, expires_unix_s: int) -> _Reservation:
        row_key = json.dumps(request.key, ensure_ascii=False)
        return _Reservation(self._place, row_key, branch_id, gid, request.amount, expires_unix_s)

    async def _reserve(self, database: Database, request: _Request) -> None:
        """Release the earlier reservation, if any, and subtract the amount. Raises Refused."""
        try:
            await self._take_amount(database, request)
        except Exception as error:
            if not is_wrong_type(database, error):
                raise
            raise Refused("the key is a string where the table has numbers, or the reverse") from None

    async def _take_amount(self, database: Database, request: _Request) -> None:
        row = self._row(request, "", request.reservation, 0)
        await _lock(database, row.place, row.row_key)
        if request.reservation:
            for earlier in await _select(
                database,
                "place = ? AND row_key = ? AND branch_id = '' AND gid = ?",
                *(row.place, row.row_key, row.gid),
            ):
                await _end(database, earlier, is_returned=True)
        while not await _take(database, row):
            if not await _return_expired(database, row.place, row.row_key):
                raise Refused("not enough left")


def _parse(payload: Json) -> _Request:
    """Validate a payload. Raises Refused if it is invalid, since a retry would send the same one."""
    fields = payload if isinstance(payload, dict) else {}
    key, amount, reservation = (fields.get(name, "") for name in _Request._fields)
    if type(key) is int:
        is_key = abs(key) <= _NUMBER_MAX
    else:
        is_key = isinstance(key, str) and 0 < len(key) <= _KEY_CHARACTERS_MAX and key.isprintable()
    if not is_key:
        raise Refused(
            f"the payload needs a key: a number, or up to {_KEY_CHARACTERS_MAX} printable characters"
        )
    if type(amount) is not int or not 0 < amount <= _NUMBER_MAX:
        raise Refused("the payload needs an amount: a whole number above 0")
    if not isinstance(reservation, str):
        raise Refused("the name of the reservation must be a string")
    try:
        return _Request(key, amount, reservation and check_name("reservation", reservation, 128))
    except ValueError as error:
        raise Refused(str(error)) from None


# --- statements ---------------------------------------------------------------------------------------------


async def _now(database: Database) -> int:
    """Return the Unix time by the database's clock, which all processes share."""
    if database.is_sqlite:
        clock = "CAST((julianday('now') - 2440587.5) * 86400 AS INTEGER)"
    elif database.is_mysql:
        clock = "UNIX_TIMESTAMP()"
    else:
        clock = "CAST(EXTRACT(EPOCH FROM clock_timestamp()) AS BIGINT)"
    [(now,)] = await database.select(f"SELECT {clock}")
    return int(now)


def _names(place: str) -> tuple[str, ...]:
    """Return the names of the table, its key and the column. Raises ValueError if one is not safe in SQL."""
    found = _PLACE.fullmatch(place)
    if found is None:
        raise ValueError(f"not the plain names of a table, its key and a column: {place}")
    return found.groups()


async def _lock(database: Database, place: str, row_key: str) -> None:
    """Lock a row of the service's table.

    Every operation does this before it reads the row's reservations. So they cannot change meanwhile, and the
    fixed lock order prevents deadlocks.
    """
    table, key, column = _names(place)
    lock = "" if database.is_sqlite else " FOR UPDATE"  # SQLite has only one writer
    await database.select(f"SELECT {column} FROM {table} WHERE {key} = ?{lock}", json.loads(row_key))  # noqa: S608


async def _take(database: Database, row: _Reservation) -> bool:
    """Subtract the amount from the column if enough is left, and return whether it was."""
    table, key, column = _names(row.place)
    changed = await database.execute(
        f"UPDATE {table} SET {column} = {column} - ? WHERE {key} = ? AND {column} >= ?",  # noqa: S608 - checked
        *(row.amount, json.loads(row.row_key), row.amount),
    )
    if changed > 1:
        raise ValueError(f"{changed} rows of {table} have the {key} {row.row_key}: it must be unique")
    return changed == 1


async def _give_back(database: Database, row: _Reservation) -> None:
    table, key, column = _names(row.place)
    await database.execute(
        f"UPDATE {table} SET {column} = {column} + ? WHERE {key} = ?",  # noqa: S608 - checked
        *(row.amount, json.loads(row.row_key)),
    )


async def _select(database: Database, condition: str, *values: str | int) -> list[_Reservation]:
    rows = await database.select(
        f"SELECT {', '.join(_Reservation._fields)} FROM quorumlog_reservations"  # noqa: S608 - only names
        f" WHERE {condition} LIMIT {_ROWS}",
        *values,
    )
    return [_Reservation(*row) for row in rows]


async def _insert(database: Database, row: _Reservation) -> None:
    await database.execute(
        f"INSERT INTO quorumlog_reservations ({', '.join(row._fields)}) VALUES (?, ?, ?, ?, ?, ?)",  # noqa: S608
        *row,
    )


async def _end(database: Database, row: _Reservation, *, is_returned: bool) -> bool:
    """Delete exactly this reservation, and return whether it existed. Only then is its amount returned."""
    conditions = " AND ".join(f"{name} = ?" for name in row._fields)
    deleted = await database.execute(f"DELETE FROM quorumlog_reservations WHERE {conditions}", *row)  # noqa: S608
    if deleted and is_returned:
        await _give_back(database, row)
    return deleted == 1


async def _return_expired(database: Database, place: str, row_key: str) -> int:
    """Release a batch of expired reservations of a locked row, and return their number."""
    expired = await _select(
        database,
        "place = ? AND row_key = ? AND branch_id = '' AND expires_unix_s <= ?",
        *(place, row_key, await _now(database)),
    )
    return sum([await _end(database, row, is_returned=True) for row in expired])


# --- services -----------------------------------------------------------------------------------------------


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the tables `quorumlog_reservations` and `dtm_barrier` if they do not exist.

    Args:
        connection: The database: a function that opens a connection, an open connection, a SQLAlchemy engine
            or sessionmaker, an asyncpg pool, or `django.db.connection`. If it is asynchronous, await the
            result.
    """
    created: Awaitable[None] | None = use(
        connection, lambda database: transact(database, create_reservations)
    )
    return created


@overload
def return_expired(connection: AsyncSource) -> Awaitable[int]: ...
@overload
def return_expired(connection: Source) -> int: ...
def return_expired(connection: Source) -> int | Awaitable[int]:
    """Release all expired reservations, and return their number. Their amounts go back to their columns.

    A call that needs an amount releases expired reservations by itself. Call this periodically if other code
    reads the columns.

    Args:
        connection: The database: a function that opens a connection, an open connection, a SQLAlchemy engine
            or sessionmaker, an asyncpg pool, or `django.db.connection`. If it is asynchronous, await the
            result.
    """

    async def find(database: Database) -> set[tuple[str, str]]:
        expired = await _select(database, "branch_id = '' AND expires_unix_s <= ?", await _now(database))
        return {(row.place, row.row_key) for row in expired}

    async def return_all(database: Database) -> int:
        total = 0
        while rows := await transact(database, find):
            for place, row_key in rows:
                total += await transact(database, partial(return_some, place, row_key))
        return total

    async def return_some(place: str, row_key: str, database: Database) -> int:
        await database.limit_lock_waits()
        await _lock(database, place, row_key)
        return await _return_expired(database, place, row_key)

    count: int | Awaitable[int] = use(connection, return_all)
    return count
