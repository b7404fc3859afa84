"""Ready-made participants that reserve an amount from a column, and then consume or release it.

    app.post("/stock")(flask_reservations(connect, "stock", key="item", column="free"))

All calls go to this one URL, and the query parameter `op` selects the call. The payload is `{"key": "apples",
"amount": 3}`. A reserved amount is subtracted from the column, and recorded in the table
`quorumlog_reservations` until it is confirmed or released. Both change in one transaction:

    call               effect on the column            reservation afterwards
    -----------------  ------------------------------  -------------------------------------
    reserve            subtracts, or refuses           held until it expires
    try                subtracts, or refuses           held by the transaction
    confirm            none                            none
    cancel             adds the amount back            none
    action (saga, XA)  subtracts, or refuses           none
    compensate         adds the amount back            none
    (expiry)           adds the amount back            none

`reserve` is called before the distributed transaction starts, and names its reservation in the payload's
`reservation` field. A later `reserve`, `try` or `action` with the same name atomically releases that
reservation and takes the amount for itself. If the reservation has expired, the amount is taken again if it
is still available.

    crash of                                 result
    ---------------------------------------  -----------------------------------------------------------------
    the service, before a commit             no change; the coordinator or the customer retries
    the service, after a commit              the change persists. The barrier deduplicates the retry, and a
                                             retried `reserve` replaces the first reservation
    the customer, after `reserve`            the reservation expires, by the database's clock
    the initiator or coordinator, after try  the reservation is held until the coordinator confirms or cancels

Expired reservations are released when a call needs their amount, or by `return_expired`. Every operation
first locks the row of the service's table, so several processes may do this concurrently.

The database decides which row a key refers to, and may accept several *spellings* of one key: "Apples" and
"apples" under a case-insensitive collation, 7 and "07" for an integer, or a UUID with and without hyphens.
A reservation is stored under the key as spelled in its request. To find all of a row's reservations,
operations therefore ask the database which of the stored spellings refer to that row.
"""

import json
import logging
import re
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import Any, Final, NamedTuple, overload

from ._protocol.answers import LOST_BRANCH
from .barrier import Json, check_name, parameter
from .databases import AsyncSource, Database, Source, UnstorableText, is_wrong_type, transact, use
from .errors import InvalidPayload, Refused
from .tables.creation import create
from .tables.definitions import BARRIER, RESERVATIONS

RESERVED_S: Final = 600
"""The default lifetime of a reservation, from `reserve` until its transaction begins."""
_NUMBER_MAX: Final = 2**63 - 1
_KEY_CHARACTERS_MAX: Final = 120
_BATCH_ROWS: Final = 100
"""The number of expired reservations to release per batch. Small batches keep locks short."""
_EXPIRED: Final = "branch_id = '' AND expires_unix_s <= ?"
_WRONG_TYPE: Final = "the key is a string where the table has numbers, or the reverse"

type Key = str | int

_SPELLINGS_MAX: Final = 200
"""The number of keys to compare per query, far below any database's limits on columns and parameters."""

_NAME: Final = r"[^\W\d]\w{0,62}"
_COLUMN_REF_PATTERN: Final = re.compile(rf"({_NAME}(?:\.{_NAME})?) ({_NAME}) ({_NAME})")

logger = logging.getLogger("quorumlog.reservations")


class _Reservation(NamedTuple):
    """A row of `quorumlog_reservations`."""

    place: str
    """The `ColumnRef` that the amount was taken from, as three space-separated names."""
    row_key: str
    """The key as JSON, which distinguishes 7 from "7". It is spelled as in the request, so it may vary among
    the reservations of one row."""
    branch_id: str
    """Empty until a transaction takes the reservation over."""
    gid: str
    """The id of the transaction or, until there is one, the name of the reservation."""
    amount: int
    expires_unix_s: int
    """0 if it belongs to a transaction."""


class _Request(NamedTuple):
    key: Key
    amount: int
    reservation: str
    """The name of an earlier reservation, or ""."""


class Column:
    """Internal: a column of the service's table from which amounts can be reserved."""

    def __init__(self, table: str, *, key: str, column: str, reserved_s: int) -> None:
        """Validate the names. Raises ValueError if one would need quoting in SQL."""
        if reserved_s < 1:
            raise ValueError("reserved_s must be at least 1")
        self.name = f"reservations_{table.replace('.', '_')}_{column}"
        """The name of its view in a web framework."""
        self._ref = ColumnRef.parse(f"{table} {key} {column}")
        self._reserved_s = reserved_s

    async def reserve(self, database: Database, payload: Json) -> Json:
        """Reserve an amount before there is a transaction, and return its lifetime. Raises Refused."""
        request = _parse(payload)
        if not request.reservation:
            raise Refused("the payload needs a name for the reservation")

        async def hold(database: Database) -> Json:
            await database.limit_lock_waits()
            await self._reserve(database, request)
            expires_unix_s = await _now(database) + self._reserved_s
            await _insert(database, self._reservation(request, "", request.reservation, expires_unix_s))
            return {"expires_in_s": self._reserved_s}

        return await transact(database, hold)

    async def work(self, database: Database, query: Mapping[str, Any], payload: Json) -> None:
        """Apply the operation that `query` names. The caller provides the barrier. Raises Refused."""
        gid, branch_id, op = (parameter(query, name) for name in ("gid", "branch_id", "op"))
        request = _parse(payload)
        if op == "try":
            await self._reserve(database, request)
            await _insert(database, self._reservation(request, branch_id, gid, 0))
        elif op == "action":
            await self._reserve(database, request)
        elif op == "compensate":
            row = await Row.lock(database, self._ref, request.key)
            await row.add_back(request.amount)
        elif op in ("confirm", "cancel"):
            row = await Row.lock(database, self._ref, request.key)
            where = ("branch_id = ? AND gid = ? AND amount = ?", branch_id, gid, request.amount)
            matching = await _select(row, request.key, *where) or await _select_in_any_spelling(row, *where)
            if not await _delete(row, matching, refund=op == "cancel"):
                raise Refused(
                    f"{LOST_BRANCH}: the reservation is missing from the quorumlog_reservations table"
                )
        else:
            raise Refused(f"{op} is not something that a reservation can do")

    def _reservation(self, request: _Request, branch_id: str, gid: str, expires_unix_s: int) -> _Reservation:
        return _Reservation(
            *_key_columns(self._ref, request.key), branch_id, gid, request.amount, expires_unix_s
        )

    async def _reserve(self, database: Database, request: _Request) -> None:
        """Release the earlier reservation, if any, and subtract the amount. Raises Refused."""
        try:
            await self._subtract_amount(database, request)
        except UnstorableText as error:  # no row has such a key
            raise Refused(str(error)) from None
        except Exception as error:
            if not is_wrong_type(database, error):
                raise
            raise Refused(_WRONG_TYPE) from None

    async def _subtract_amount(self, database: Database, request: _Request) -> None:
        row = await Row.lock(database, self._ref, request.key)
        if row.is_wrong_type:
            raise Refused(_WRONG_TYPE)
        if request.reservation:
            earlier = await _select_in_any_spelling(row, "branch_id = '' AND gid = ?", request.reservation)
            await _delete(row, earlier, refund=True)
        while not await row.try_subtract(request.amount):
            where = (_EXPIRED, await _now(database))
            expired = await _select(row, request.key, *where) or await _select_in_any_spelling(row, *where)
            if not await _delete(row, expired, refund=True):
                raise Refused("not enough left")


def _parse(payload: Json) -> _Request:
    """Validate a payload. Raises InvalidPayload."""
    fields = payload if isinstance(payload, dict) else {}
    key, amount, reservation = (fields.get(name, "") for name in _Request._fields)
    if type(key) is int:
        is_valid_key = abs(key) <= _NUMBER_MAX
    else:
        is_valid_key = isinstance(key, str) and 0 < len(key) <= _KEY_CHARACTERS_MAX and key.isprintable()
    if not is_valid_key:
        raise InvalidPayload(
            f"the payload needs a key: a number, or up to {_KEY_CHARACTERS_MAX} printable characters"
        )
    if type(amount) is not int or not 0 < amount <= _NUMBER_MAX:
        raise InvalidPayload("the payload needs an amount: a whole number above 0")
    if not isinstance(reservation, str):
        raise InvalidPayload("the name of the reservation must be a string")
    try:
        return _Request(key, amount, reservation and check_name("reservation", reservation, 128))
    except ValueError as error:
        raise InvalidPayload(str(error)) from None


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


def _key_columns(ref: ColumnRef, key: Key) -> tuple[str, str]:
    return " ".join(ref), json.dumps(key, ensure_ascii=False)


async def _select(row: Row, key: Key, condition: str, *values: str | int) -> list[_Reservation]:
    """Return a batch of a row's reservations that were made with this spelling of its key."""
    rows = await row.database.select(
        f"SELECT {', '.join(_Reservation._fields)} FROM quorumlog_reservations"  # noqa: S608 - only names
        f" WHERE place = ? AND row_key = ? AND {condition} LIMIT {_BATCH_ROWS}",
        *_key_columns(row.ref, key),
        *values,
    )
    return [_Reservation(*columns) for columns in rows]


async def _select_in_any_spelling(row: Row, condition: str, *values: str | int) -> list[_Reservation]:
    """Return a batch of a row's reservations for each spelling of its key.

    This scans all reservations of the column, since any of their keys may be such a spelling.
    """
    rows = await row.database.select(
        f"SELECT DISTINCT row_key FROM quorumlog_reservations WHERE place = ? AND {condition}",  # noqa: S608
        " ".join(row.ref),
        *values,
    )
    keys = await row.spellings_among([json.loads(row_key) for (row_key,) in rows])
    return [reservation for key in keys for reservation in await _select(row, key, condition, *values)]


async def _insert(database: Database, reservation: _Reservation) -> None:
    await database.execute(
        f"INSERT INTO quorumlog_reservations ({', '.join(reservation._fields)})"  # noqa: S608 - only names
        " VALUES (?, ?, ?, ?, ?, ?)",
        *reservation,
    )


async def _delete(row: Row, reservations: list[_Reservation], *, refund: bool) -> int:
    """Delete the reservations and return how many existed. With `refund`, add their amounts back."""
    conditions = " AND ".join(f"{name} = ?" for name in _Reservation._fields)
    delete = f"DELETE FROM quorumlog_reservations WHERE {conditions}"  # noqa: S608 - only names
    amounts = [entry.amount for entry in reservations if await row.database.execute(delete, *entry)]
    if amounts and refund:
        await row.add_back(sum(amounts))
    return len(amounts)


@overload
def create_table(connection: AsyncSource) -> Awaitable[None]: ...
@overload
def create_table(connection: Source) -> None: ...
def create_table(connection: Source) -> Awaitable[None] | None:
    """Create the tables `quorumlog_reservations` and `dtm_barrier` if they do not exist.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.

    Raises:
        quorumlog.tables.UnusableTable: A table is missing and cannot be created, or its definition is
            unusable. An existing table needs no CREATE privilege. See docs/transactions/databases.md.
    """
    return create(connection, BARRIER, RESERVATIONS)


@overload
def return_expired(connection: AsyncSource) -> Awaitable[int]: ...
@overload
def return_expired(connection: Source) -> int: ...
def return_expired(connection: Source) -> int | Awaitable[int]:
    """Release all expired reservations, and return their number. Their amounts go back to their columns.

    A call that needs an amount releases expired reservations automatically. Call this periodically if other
    code reads the columns.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
    """

    async def find(database: Database) -> list[tuple[str, str]]:
        return await database.select(
            f"SELECT DISTINCT place, row_key FROM quorumlog_reservations WHERE {_EXPIRED}",  # noqa: S608
            await _now(database),
        )

    async def release_batch(ref: ColumnRef, key: Key, database: Database) -> int:
        await database.limit_lock_waits()
        row = await Row.lock(database, ref, key)
        return await _delete(row, await _select(row, key, _EXPIRED, await _now(database)), refund=True)

    async def release_all(database: Database) -> int:
        total = 0
        for place, row_key in await transact(database, find):
            release_next = partial(release_batch, ColumnRef.parse(place), json.loads(row_key))
            try:
                while (released := await transact(database, release_next)) == _BATCH_ROWS:
                    total += released
                total += released
            except NotUnique as error:  # continue with the other rows
                logger.warning("expired reservations cannot be released: %s", error)
        return total

    count: int | Awaitable[int] = use(connection, release_all)
    return count


class NotUnique(ValueError):
    """A key matches several rows of the service's table."""


class ColumnRef(NamedTuple):
    """The names of the service's table, its key column and its amount column."""

    table: str
    key: str
    column: str

    @classmethod
    def parse(cls, text: str) -> ColumnRef:
        """Parse three space-separated names. Raises ValueError if one is not safe in SQL."""
        match = _COLUMN_REF_PATTERN.fullmatch(text)
        if match is None:
            raise ValueError(f"the table, key and column names must be plain SQL identifiers: {text}")
        return cls(*match.groups())


@dataclass(frozen=True)
class Row:
    """A row of the service's table, selected by key and locked by the current transaction. It may not exist.

    Every operation locks the row before reading its reservations, so they cannot change meanwhile, and the
    fixed lock order prevents deadlocks. MySQL takes a transaction's snapshot at its first non-locking read,
    so no such read may precede the lock.
    """

    database: Database
    ref: ColumnRef
    spelling: Key
    """The key as spelled in the request."""
    key: Any
    """The key value to use in SQL statements."""
    stored_keys: list[Any]
    """The matching keys as stored in the table. There are several if the key is not unique."""
    is_wrong_type: bool = False
    """Whether the key matches only because MySQL converts the text "apples" to 0, and "7b" to 7."""

    @classmethod
    async def lock(cls, database: Database, ref: ColumnRef, key: Key) -> Row:
        lock = "" if database.is_sqlite else " FOR UPDATE"  # SQLite has only one writer
        rows = await database.select(
            f"SELECT {ref.key} FROM {ref.table} WHERE {ref.key} = ?{lock}",  # noqa: S608 - checked
            key,
        )
        stored = [value for (value,) in rows]
        if not (database.is_mysql and stored and _mixes_types(key, stored[0])):
            return cls(database, ref, key, key, stored)
        # MySQL converted text to a number. Continue with the stored key, which needs no conversion.
        exact = [value for value in stored if str(value) == str(key)]
        exact = exact or [value for value in stored if _is_same_number(value, key)]
        stored = exact or stored
        return cls(database, ref, key, stored[0], stored, is_wrong_type=not exact)

    async def try_subtract(self, amount: int) -> bool:
        """Subtract the amount if enough is left, and return whether it succeeded. Raises NotUnique."""
        return await self._update(f"- ? WHERE {self.ref.column} >= ? AND", amount, amount)

    async def add_back(self, amount: int) -> None:
        """Add the amount. Raises NotUnique."""
        await self._update("+ ? WHERE", amount)

    async def _update(self, change: str, *values: int) -> bool:
        table, key, column = self.ref
        if len(self.stored_keys) > 1:
            raise NotUnique(f"{len(self.stored_keys)} rows of {table} have the same {key}: it must be unique")
        statement = f"UPDATE {table} SET {column} = {column} {change} {key} = ?"  # noqa: S608 - checked
        return await self.database.execute(statement, *values, self.key) > 0

    async def spellings_among(self, keys: Sequence[Key]) -> list[Key]:
        """Return the keys that refer to this row."""
        others = [key for key in keys if key != self.spelling]
        equal: list[Key] = []
        for start in range(0, len(others), _SPELLINGS_MAX):
            batch = others[start : start + _SPELLINGS_MAX]
            comparisons = ", ".join([f"{self.ref.key} = ?"] * len(batch))
            rows = await self.database.select(
                f"SELECT {comparisons} FROM {self.ref.table} WHERE {self.ref.key} = ?",  # noqa: S608
                *batch,
                self.key,
            )
            equal += [key for key, *is_equal in zip(batch, *rows, strict=True) if any(is_equal)]
        # In MySQL, 7 equals both "7" and "07", but refers to only one of those rows.
        matching = [key for key in equal if await self._is_matched_by(key)]
        return [self.spelling, *matching] if self.spelling in keys else matching

    async def _is_matched_by(self, key: Key) -> bool:
        return (await Row.lock(self.database, self.ref, key)).stored_keys == self.stored_keys


def _mixes_types(key: Key, stored: Any) -> bool:
    """Return whether one of the two values is text and the other a number."""
    return isinstance(stored, str | bytes if isinstance(key, int) else int | float | Decimal)


def _is_same_number(stored: Any, key: Key) -> bool:
    try:
        return Decimal(str(stored)) == Decimal(key)
    except InvalidOperation:
        return False
