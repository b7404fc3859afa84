"""A table of texts by key in SQLite, with checksums.

SQLite does not notice most damage inside a page. So each row has a checksum, which is verified when the row
is read. A key is stored twice, in the table and in its index. A damaged key misleads a search of the index
only if the search ends beside it, so a key counts as absent only if both copies of its neighbours are equal.
"""

# ruff: noqa: S608 - the names of the tables are constants

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Any, Final, NoReturn, Protocol

from raft.row_machine.layers import successor

PAGE_KEYS_MAX: Final = 256
"""The most keys that a scan reads at once. It begins with few, since often only the first is needed."""

_CHECKSUM_MASK: Final = (1 << 31) - 1
_ROWS_PER_STATEMENT: Final = (256, 16, 1)
"""A thread must wait for the GIL after each statement, so one stores many rows. Old versions of SQLite allow
999 parameters. Each size is compiled once."""


class Statements(Protocol):
    """What a table needs of its database (database.py)."""

    def query(self, sql: str, *parameters: object) -> list[Any]: ...

    def write(self, sql: str, *parameters: object) -> None: ...

    def report_damage(self) -> NoReturn: ...


def row_hash(key: str, text: bytes) -> int:
    return int.from_bytes(sha256(f"{len(key)}:{key}".encode() + text).digest())


class StoredTable:
    """One table in SQLite. All methods raise StorageError."""

    def __init__(self, database: Statements, name: str) -> None:
        self._database = database
        self._name = name
        keys = f"SELECT a.key, b.key FROM {name} a LEFT JOIN {name} b USING (id) WHERE a.key"
        before = f"{keys} < ?1 ORDER BY a.key DESC LIMIT 1"
        self._select_keys = (
            f"SELECT * FROM ({before}) UNION ALL SELECT * FROM ({keys} >= ?1 ORDER BY a.key LIMIT ?2)"
        )
        self._select_row = f"SELECT CAST(value AS BLOB), checksum FROM {name} WHERE key = ?"
        self.forget_page()

    def create(self) -> None:
        columns = "id INTEGER PRIMARY KEY, key TEXT UNIQUE, value TEXT, checksum INTEGER"
        self._database.write(f"CREATE TABLE IF NOT EXISTS {self._name} ({columns})")

    def get(self, key: str) -> bytes | None:
        if not self._is_on_page(key) or self.key_from(key) == key:
            for text, checksum in self._database.query(self._select_row, key):
                return self._verified(key, text, checksum)
            if self.key_from(key) == key:
                self._database.report_damage()
        return None

    def _verified(self, key: object, text: object, checksum: object) -> bytes:
        if type(key) is str and type(text) is bytes and row_hash(key, text) & _CHECKSUM_MASK == checksum:
            return text
        self._database.report_damage()

    def key_from(self, start: str) -> str | None:
        """Return the least key from `start` on."""
        if not self._is_on_page(start):
            self._read_page(start)
        position = bisect_left(self._page, start)
        return self._page[position] if position < len(self._page) else None

    def forget_page(self) -> None:
        """Drop the keys that were read last. Call this when reads begin to see later writes."""
        self._page: list[str] = []
        """All keys from `_page_start` on, and before `_page_end` unless that is None."""
        self._page_start = ""
        self._page_end: str | None = ""

    def _is_on_page(self, key: str) -> bool:
        return self._page_start <= key and (self._page_end is None or key < self._page_end)

    def _read_page(self, start: str) -> None:
        count = min(4 * len(self._page) + 1, PAGE_KEYS_MAX) if start == self._page_end else 1
        pairs = self._database.query(self._select_keys, start, count)  # with the key before them
        if any(type(key) is not str or key != copy for key, copy in pairs):
            self._database.report_damage()
        keys = [key for key, _ in pairs if key >= start]
        self._page, self._page_start = keys, start
        self._page_end = successor(keys[-1]) if len(keys) >= count else None

    def rows_after(self, number: int) -> Iterator[tuple[int, str, bytes]]:
        """Yield the number, key and text of each row after the one with this number. The numbers are places
        in the file, and differ between members."""
        columns = "id, key, CAST(value AS BLOB), checksum"
        sql = f"SELECT {columns} FROM {self._name} WHERE id > ? ORDER BY id LIMIT 32"
        while page := self._database.query(sql, number):
            for number, key, text, checksum in page:
                yield number, key, self._verified(key, text, checksum)

    def store(self, texts: Mapping[str, bytes | None]) -> None:
        """Write rows, and delete those whose text is None. Neighbours share pages, so they go in order."""
        deleted = sorted(key for key, text in texts.items() if text is None)
        for keys in _batches(deleted):
            self._database.write(f"DELETE FROM {self._name} WHERE key IN ({_places('?', keys)})", *keys)
        for keys in _batches(sorted(key for key, text in texts.items() if text is not None)):
            values: list[object] = []
            for key in keys:
                text = texts[key] or b""
                values += key, text, row_hash(key, text) & _CHECKSUM_MASK
            self._database.write(
                f"INSERT INTO {self._name} (key, value, checksum) "
                f"VALUES {_places('(?, CAST(? AS TEXT), ?)', keys)} "
                "ON CONFLICT (key) DO UPDATE SET value = excluded.value, checksum = excluded.checksum",
                *values,
            )


def _batches(keys: list[str]) -> Iterator[list[str]]:
    start = 0
    for count in _ROWS_PER_STATEMENT:
        while start + count <= len(keys):
            yield keys[start : start + count]
            start += count


def _places(place: str, keys: list[str]) -> str:
    return ",".join([place] * len(keys))
