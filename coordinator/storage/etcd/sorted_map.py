"""Keys in order, with their values and revisions, in a bounded amount of memory.

They are in a temporary database of SQLite. What does not fit into its cache goes to a file that has no name,
and so ends with the process. All methods raise sqlite3.Error if that file cannot be written.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from typing import Final

from coordinator.storage.kv import Change, Item

CACHE_KIB: Final = 64 << 10
"""Enough for some 50,000 small transactions. Most reads are of the latest ones."""


class SortedMap:
    def __init__(self) -> None:
        self._database = sqlite3.connect("", isolation_level=None)
        self._database.executescript(
            f"""
            PRAGMA journal_mode = OFF;
            PRAGMA cache_size = -{CACHE_KIB};
            CREATE TABLE items (key TEXT PRIMARY KEY, value BLOB, revision INTEGER);
            BEGIN; -- and never commit: nothing has to be durable
            """
        )

    def close(self) -> None:
        self._database.close()

    def get(self, key: str) -> Item | None:
        row = self._database.execute("SELECT * FROM items WHERE key = ?", (key,)).fetchone()
        return None if row is None else Item(*row)

    def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """As in `coordinator.storage.kv.KV`."""
        query = (
            "SELECT * FROM items WHERE key >= ? AND key < ? ORDER BY key DESC LIMIT ?"
            if backwards
            else "SELECT * FROM items WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
        )
        return [*map(Item._make, self._database.execute(query, (start, end, limit or -1)))]

    def apply(self, changes: Iterable[Change]) -> None:
        execute = self._database.execute
        for change in changes:
            if change.value is None:
                execute("DELETE FROM items WHERE key = ?", (change.key,))
            else:
                execute("REPLACE INTO items VALUES (?, ?, ?)", change)
