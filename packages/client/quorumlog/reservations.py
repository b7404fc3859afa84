# Participants without code of their own: they reserve an amount from a column, then use or return it.
#
# app.post("/stock")(flask_reservations(connect, "stock", key="item", column="free"))
#
# All calls go to this one URL, and `op` in the query tells them apart. What is reserved has left the column,
# and stands in the table `quorumlog_reservations` until that is settled. Both change in one transaction:
#
#   call               changes the column            leaves in the table
#   -----------------  ----------------------------  -----------------------------------
#   reserve            takes the amount, or refuses  a reservation that expires
#   try                takes the amount, or refuses  one that belongs to the transaction
#   confirm            no                            nothing
#   cancel             returns the amount            nothing
#   action (saga, XA)  takes the amount, or refuses  nothing
#   compensate         returns the amount            nothing
#   the time is over   returns the amount            nothing
#
# `reserve` comes before the coordinator knows the transaction. Its reservation has a name. A later `reserve`,
# `try` or `action` with the same name first returns it, and then takes the amount for itself. Nobody can come
# between, since that is one transaction. If the reservation has expired, the amount is taken anew, or
# refused.
#
#   who dies                                 what is left
#   ---------------------------------------  -----------------------------------------------------------------
#   the service, before a commit             nothing: the coordinator, or the customer, calls again
#   the service, after it                    the effect. The barrier recognizes the repeated call. A repeated
#                                            `reserve` replaces the first one
#   the customer, after `reserve`            a reservation that expires by the clock of the database
#   the initiator or the coordinator, later  one that no clock ends: the coordinator confirms or cancels it
#
# Expired reservations are returned when somebody needs the amount, or by `return_expired`. Whoever does that
# first locks the row of the service's table, as all others do. So several processes may do it at once.

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, overload

from .barrier import Json, check_name, create_table_on, parameter
from .databases import AsyncSource, Database, Source, is_wrong_type, transact, use
from .errors import Refused

RESERVED_S: Final = 600
"""How long a customer has by default, from `reserve` to the transaction."""
_NUMBER_MAX: Final = 2**63 - 1
_KEY_CHARACTERS_MAX: Final = 120
_ROWS: Final = 100
"""Expired reservations to return at once. Then the next statement, or transaction, sees whether that is
enough. So others need not wait long."""

_NAME: Final = r"[^\W\d]\w{0,62}"
_PLACE: Final = re.compile(rf"({_NAME}(?:\.{_NAME})?) ({_NAME}) ({_NAME})")
_TABLE: Final = """
CREATE TABLE IF NOT EXISTS quorumlog_reservations (
    place VARCHAR(255) NOT NULL,
    row_key VARCHAR(255) NOT NULL,
    branch_id VARCHAR(128) NOT NULL,
    gid VARCHAR(128) NOT NULL,
    amount BIGINT NOT NULL,
    expires_unix_s BIGINT NOT NULL,
    PRIMARY KEY (place, row_key, branch_id, gid)
)"""
"""The order of the key finds what has expired for one row."""


class _Reservation(NamedTuple):
    # A row of the table.

    place: str
    """The names of the table, its key and the column, with spaces between them."""
    row_key: str
    """The key as JSON, which tells 7 from "7"."""
    branch_id: str
    """Empty before the transaction."""
    gid: str
    """The transaction; before it, the name of the reservation."""
    amount: int
    expires_unix_s: int
    """0 if it belongs to a transaction."""


class _Request(NamedTuple):
    # The payload.

    key: str | int
    amount: int
    reservation: str
    """The name of an earlier reservation, or nothing."""


class Column:
    """A column with amounts that can be reserved."""

    def __init__(self, table: str, *, key: str, column: str, reserved_s: int) -> None:
        """Raises ValueError for names that would need quotes in SQL."""
        if reserved_s < 1:
            raise ValueError("reserved_s must be at least 1")
        self.name = f"reservations_{table.replace('.', '_')}_{column}"
        """What frameworks call the view."""
        self._place = f"{table} {key} {column}"
        _names(self._place)
        self._reserved_s = reserved_s

    async def reserve(self, database: Database, payload: Json) -> Json:
        """Reserve an amount before there is a transaction, and say for how long. Raises Refused."""
        request = _parse(payload)
        if not request.reservation:
            raise Refused("the payload needs a name for the reservation")

        async def take(database: Database) -> Json:
            await database.limit_waiting()
            await self._reserve(database, request)
            expires_unix_s = await _now(database) + self._reserved_s
            await _insert(database, self._row(request, "", request.reservation, expires_unix_s))
            return {"expires_in_s": self._reserved_s}

        return await transact(database, take)

    async def work(self, database: Database, query: Mapping[str, Any], payload: Json) -> None:
        """Do the work of a participant, behind a barrier. Raises Refused."""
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
        # Take the amount from the column, after the earlier reservation has been returned.
        try:
            await self._take_amount(database, request)
        except Exception as error:
            if not is_wrong_type(database, error):
                raise
            raise Refused("the key is a text where the table has numbers, or the reverse") from None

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
    # Raises Refused: a repeated call has the same payload.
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
        raise Refused("the name of the reservation must be a text")
    try:
        return _Request(key, amount, reservation and check_name("reservation", reservation, 128))
    except ValueError as error:
        raise Refused(str(error)) from None


# --- statements ---------------------------------------------------------------------------------------------


async def _now(database: Database) -> int:
    # Return the time of the database, which all processes share.
    if database.is_sqlite:
        clock = "CAST((julianday('now') - 2440587.5) * 86400 AS INTEGER)"
    elif database.is_mysql:
        clock = "UNIX_TIMESTAMP()"
    else:
        clock = "CAST(EXTRACT(EPOCH FROM clock_timestamp()) AS BIGINT)"
    [(now,)] = await database.select(f"SELECT {clock}")
    return int(now)


def _names(place: str) -> tuple[str, ...]:
    # Return the names of the table, its key and the column. Raises ValueError if one of them is not safe
    # in a statement.
    found = _PLACE.fullmatch(place)
    if found is None:
        raise ValueError(f"not the plain names of a table, its key and a column: {place}")
    return found.groups()


async def _lock(database: Database, place: str, row_key: str) -> None:
    # Let others wait who need the same row of the service's table. Everybody does this before looking at its
    # reservations. So these do not change meanwhile, and nobody ends in a deadlock.
    table, key, column = _names(place)
    lock = "" if database.is_sqlite else " FOR UPDATE"  # SQLite lets nobody else write
    await database.select(f"SELECT {column} FROM {table} WHERE {key} = ?{lock}", json.loads(row_key))  # noqa: S608


async def _take(database: Database, row: _Reservation) -> bool:
    # Take the amount from the column if so much is there, and return whether it was.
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
    # Delete exactly this row, and return whether it was there. Only then is its amount returned.
    conditions = " AND ".join(f"{name} = ?" for name in row._fields)
    deleted = await database.execute(f"DELETE FROM quorumlog_reservations WHERE {conditions}", *row)  # noqa: S608
    if deleted and is_returned:
        await _give_back(database, row)
    return deleted == 1


async def _return_expired(database: Database, place: str, row_key: str) -> int:
    # Return some expired reservations of a row that is locked, and say how many.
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
    """Create the tables `quorumlog_reservations` and `dtm_barrier` if they do not exist. If the connection is
    asynchronous, await it."""

    async def create(database: Database) -> None:
        await create_table_on(database)
        await database.execute(_TABLE + (" COLLATE utf8mb4_bin" if database.is_mysql else ""))

    created: Awaitable[None] | None = use(connection, lambda database: transact(database, create))
    return created


@overload
def return_expired(connection: AsyncSource) -> Awaitable[int]: ...
@overload
def return_expired(connection: Source) -> int: ...
def return_expired(connection: Source) -> int | Awaitable[int]:
    """Return the amounts of all expired reservations to their columns, and say how many there were. Call it
    from time to time if others read the columns. If the connection is asynchronous, await it."""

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
        await database.limit_waiting()
        await _lock(database, place, row_key)
        return await _return_expired(database, place, row_key)

    count: int | Awaitable[int] = use(connection, return_all)
    return count
