"""A table of texts by key in SQLite, with checksums and a running hash.

SQLite does not notice most damage inside a page. So each row has a checksum, which is verified when the row
is read. A key is stored twice, in the table and in its index. A damaged key misleads a search of the index
only if the search ends beside it, so a key counts as absent only if both copies of its neighbours are equal.
"""

# ruff: noqa: S608 - the names of the tables are constants

from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final, NoReturn, Protocol

PAGE_KEYS_MAX: Final = 1024
"""The most keys that a scan reads at once. It begins with few, since often only the first is needed."""

_CHECKSUM_MASK: Final = (1 << 31) - 1


class Statements(Protocol):
    """What a table needs of its database (database.py)."""

    def query(self, sql: str, *parameters: object) -> list[Any]: ...

    def write(self, sql: str, size: int, *parameters: object) -> None: ...

    def report_damage(self) -> NoReturn: ...


@dataclass(slots=True)
class Row:
    number: int
    """Its place in the file, which differs between members."""
    text: str
    hash: int


def _hash(key: str, text: str) -> int:
    return int.from_bytes(sha256(f"{len(key)}:{key}{text}".encode()).digest())


class Table:
    """One table. All methods raise StorageError."""

    def __init__(self, database: Statements, name: str) -> None:
        self._database = database
        self.name = name
        self.count = 0
        self.hash_sum = 0
        """The sum of the rows' hashes. It does not depend on the order of the writes."""
        keys = f"SELECT a.key, b.key FROM {name} a LEFT JOIN {name} b USING (id) WHERE a.key"
        before = f"{keys} < ?1 ORDER BY a.key DESC LIMIT 1"
        self._select_keys = (
            f"SELECT * FROM ({before}) UNION ALL SELECT * FROM ({keys} >= ?1 ORDER BY a.key LIMIT ?2)"
        )
        self._get = f"SELECT id, value, checksum FROM {name} WHERE key = ?"
        self._insert = f"INSERT INTO {name} (value, checksum, key) VALUES (?, ?, ?)"
        self._update = f"UPDATE {name} SET value = ?, checksum = ? WHERE id = ?"
        self._delete = f"DELETE FROM {name} WHERE id = ?"

    def create(self) -> None:
        columns = "id INTEGER PRIMARY KEY, key TEXT UNIQUE, value TEXT, checksum INTEGER"
        self._database.query(f"CREATE TABLE IF NOT EXISTS {self.name} ({columns})")

    def get(self, key: str) -> Row | None:
        for number, text, checksum in self._database.query(self._get, key):
            return Row(number, text, self._verified_hash(key, text, checksum))
        self.keys_from(key, 1)
        return None

    def _verified_hash(self, key: Any, text: Any, checksum: object) -> int:
        if type(key) is type(text) is str and (value := _hash(key, text)) & _CHECKSUM_MASK == checksum:
            return value
        self._database.report_damage()

    def keys(self, prefix: str = "") -> Iterator[str]:
        """Yield the keys that begin with `prefix`, in order."""
        start, count = prefix, 1
        while keys := self.keys_from(start, count):
            for key in keys:
                if not key.startswith(prefix):
                    return
                yield key
            start, count = keys[-1] + "\0", min(4 * count, PAGE_KEYS_MAX)

    def keys_from(self, start: str, count: int) -> list[str]:
        """Return up to `count` keys from `start` on. The key before them is verified too."""
        pairs = self._database.query(self._select_keys, start, count)
        if any(type(key) is not str or key != copy for key, copy in pairs):
            self._database.report_damage()
        return [key for key, _ in pairs if key >= start]

    def stored_after(self, number: int, bytes_max: int) -> tuple[int, list[tuple[str, str]]]:
        """Return keys and texts in the order of the file, beginning after the row with this number, and the
        number of the last one. They end with the one that reaches `bytes_max`."""
        sql = f"SELECT id, key, value, checksum FROM {self.name} WHERE id > ? ORDER BY id LIMIT 32"
        pairs: list[tuple[str, str]] = []
        while page := self._database.query(sql, number):
            for number, key, text, checksum in page:
                self._verified_hash(key, text, checksum)
                pairs.append((key, text))
                bytes_max -= len(key) + len(text) + 64
                if bytes_max <= 0:
                    return number, pairs
        return number, pairs

    def replace(self, key: str, old: Row | None, text: str | None) -> None:
        """Write or delete a row. `old` is what `get` returns for its key."""
        if text is not None:
            value = _hash(key, text)
            sql, place = (self._insert, key) if old is None else (self._update, old.number)
            self._database.write(sql, len(key) + len(text), text, value & _CHECKSUM_MASK, place)
            self.count += 1
            self.hash_sum += value
        elif old is not None:
            self._database.write(self._delete, len(old.text), old.number)
        if old is not None:
            self.count -= 1
            self.hash_sum -= old.hash

    def put(self, key: str, text: str | None) -> None:
        self.replace(key, self.get(key), text)
