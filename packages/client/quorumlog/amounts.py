"""The service's side of a reservation: the row of its table that holds an amount.

The database decides which row a key names, and it may accept several *spellings* of one key: "Apples" and
"apples" under a case-insensitive collation, 7 and "07" for an integer, or a UUID with and without hyphens. So
the database is also asked whether two keys name the same row.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NamedTuple, TypeAlias

from .databases import Database

Key: TypeAlias = str | int

_SPELLINGS_MAX: Final = 200
"""Keys to compare in one query, far below any database's limits on columns and parameters."""

_NAME: Final = r"[^\W\d]\w{0,62}"
_PLACE: Final = re.compile(rf"({_NAME}(?:\.{_NAME})?) ({_NAME}) ({_NAME})")


class NotUnique(ValueError):
    """A key names several rows of the service's table."""


class Place(NamedTuple):
    """The names of the service's table, of its key, and of the column with the amounts."""

    table: str
    key: str
    column: str

    @classmethod
    def parse(cls, text: str) -> Place:
        """Read the three names, with spaces between them. Raises ValueError if one is not safe in SQL."""
        found = _PLACE.fullmatch(text)
        if found is None:
            raise ValueError(f"not the plain names of a table, its key and a column: {text}")
        return cls(*found.groups())


@dataclass(frozen=True)
class Row:
    """The row that a key names in the service's table, locked by the current transaction. It may be missing.

    Every operation locks the row before it reads the row's reservations. So they cannot change meanwhile, and
    the fixed lock order prevents deadlocks. MySQL takes a transaction's snapshot at its first read without a
    lock, so no such read may come earlier.
    """

    database: Database
    place: Place
    spelling: Key
    """The key as the request has it."""
    key: Any
    """The value by which statements find the row."""
    stored_keys: list[Any]
    """The key as the table has it, or several if it is not unique."""
    is_wrong_type: bool = False
    """Whether the key matches only because MySQL takes the text "apples" for 0, and "7b" for 7."""

    @classmethod
    async def lock(cls, database: Database, place: Place, key: Key) -> Row:
        """Lock the row that a key names."""
        lock = "" if database.is_sqlite else " FOR UPDATE"  # SQLite has only one writer
        rows = await database.select(
            f"SELECT {place.key} FROM {place.table} WHERE {place.key} = ?{lock}",  # noqa: S608 - checked
            key,
        )
        stored = [each for (each,) in rows]
        if not (database.is_mysql and stored and _mixes_types(key, stored[0])):
            return cls(database, place, key, key, stored)
        # MySQL has converted text to a number. Continue with the table's own key, which needs no conversion.
        meant = [each for each in stored if str(each) == str(key)]
        meant = meant or [each for each in stored if _is_same_number(each, key)]
        stored = meant or stored
        return cls(database, place, key, stored[0], stored, is_wrong_type=not meant)

    async def take(self, amount: int) -> bool:
        """Subtract the amount if enough is left, and return whether it was. Raises NotUnique."""
        return await self._update(f"- ? WHERE {self.place.column} >= ? AND", amount, amount)

    async def give_back(self, amount: int) -> None:
        """Add the amount. Raises NotUnique."""
        await self._update("+ ? WHERE", amount)

    async def _update(self, change: str, *values: int) -> bool:
        table, key, column = self.place
        if len(self.stored_keys) > 1:
            raise NotUnique(f"{len(self.stored_keys)} rows of {table} have the same {key}: it must be unique")
        statement = f"UPDATE {table} SET {column} = {column} {change} {key} = ?"  # noqa: S608 - checked
        return await self.database.execute(statement, *values, self.key) > 0

    async def spellings_among(self, keys: Sequence[Key]) -> list[Key]:
        """Return those of the keys that name this row."""
        others = [key for key in keys if key != self.spelling]
        equal: list[Key] = []
        for start in range(0, len(others), _SPELLINGS_MAX):
            batch = others[start : start + _SPELLINGS_MAX]
            comparisons = ", ".join([f"{self.place.key} = ?"] * len(batch))
            rows = await self.database.select(
                f"SELECT {comparisons} FROM {self.place.table} WHERE {self.place.key} = ?",  # noqa: S608
                *batch,
                self.key,
            )
            equal += [key for key, *is_equal in zip(batch, *rows, strict=True) if any(is_equal)]
        # In MySQL, 7 equals both "7" and "07", but names only one of them.
        found = [key for key in equal if await self._is_named_by(key)]
        return [self.spelling, *found] if self.spelling in keys else found

    async def _is_named_by(self, key: Key) -> bool:
        return (await Row.lock(self.database, self.place, key)).stored_keys == self.stored_keys


def _mixes_types(key: Key, stored: Any) -> bool:
    """Return whether one of the two is text, and the other a number."""
    return isinstance(stored, str | bytes if isinstance(key, int) else int | float | Decimal)


def _is_same_number(stored: Any, key: Key) -> bool:
    try:
        return Decimal(str(stored)) == Decimal(key)
    except InvalidOperation:
        return False
