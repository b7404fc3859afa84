"""Sorts etcd's history by key, and drops the versions that its compaction supersedes.

etcd stores changes only in revision order, and builds its index by key in memory. Here that index is a
temporary SQLite database, which spills to an unlinked file in TMPDIR. It holds no values, only their offsets
in the snapshot.

A snapshot may have been taken in the middle of a compaction, and recent releases keep the deletes of the
compact revision. The sweep could handle neither case, since it expects the predecessor of every change that
it visits (kvstore.mvcc.compaction). The output therefore matches a finished sweep.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from itertools import chain, pairwise
from typing import Final, NamedTuple

from kvstore.snapshots.backup import SnapshotDamaged
from kvstore.snapshots.progress import OnProgress

CACHE_KIB: Final = 16 * 1024
"""SQLite's page cache. A sort needs the same amount again."""

_COLUMNS: Final = "key, main, sub, version, lease, offset, size_bytes"


class Change(NamedTuple):
    """A put or a delete."""

    key: bytes
    main: int
    sub: int
    version: int
    """0 for a delete."""
    lease: int
    offset: int
    size_bytes: int
    """Location of the KeyValue in the snapshot."""


_NO_CHANGE: Final = Change(b"", 0, 0, 0, 0, 0, 0)


class History:
    """An index of etcd's changes. Call `load` once, and then query it. Methods raise sqlite3.Error if the
    temporary file fails."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("")
        self._db.executescript(f"""
            PRAGMA temp_store = FILE;
            PRAGMA journal_mode = OFF;
            PRAGMA cache_size = -{CACHE_KIB};
            CREATE TABLE found ({_COLUMNS});
            CREATE TABLE retained ({_COLUMNS}, is_live);
            CREATE TABLE leases (id INTEGER PRIMARY KEY);
        """)
        self.retained = 0
        """The number of changes that the compaction keeps."""

    def load(
        self, changes: Iterable[Change], leases: Iterable[int], compact_revision: int, on_progress: OnProgress
    ) -> None:
        """Index the changes, and drop the superseded ones. Raises SnapshotDamaged if the versions of a key
        are not consecutive."""
        self._db.executemany("INSERT INTO leases VALUES (?)", ((lease,) for lease in leases))
        count = self._db.executemany("INSERT INTO found VALUES (?, ?, ?, ?, ?, ?, ?)", changes).rowcount

        def by_key() -> Iterator[Change]:
            for number, change in enumerate(self._changes("found ORDER BY key, main, sub")):
                on_progress("sorting", number / count)
                yield change

        rows = _retained(by_key(), compact_revision)
        inserted = self._db.executemany("INSERT INTO retained VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)
        self.retained = inserted.rowcount

    def by_key(self) -> Iterator[Change]:
        return self._changes("retained ORDER BY rowid")

    def by_revision(self) -> Iterator[Change]:
        return self._changes("retained ORDER BY main, sub")

    def live(self) -> Iterator[Change]:
        """Yield the last put of each key that exists, by key."""
        return self._changes("retained WHERE is_live ORDER BY rowid")

    def leased(self) -> Iterator[Change]:
        """Yield the `live` puts whose lease exists, ordered by packed lease id and then by key."""
        return self._changes("retained WHERE is_live AND lease IN leases ORDER BY lease < 0, lease, key")

    def deletes(self, revision: int) -> Iterator[Change]:
        """Yield the deletes of a revision in their order, retained or not."""
        return self._changes(f"found WHERE main = {revision:d} AND version = 0 ORDER BY sub")

    def count_live(self) -> int:
        return int(self._db.execute("SELECT count(*) FROM retained WHERE is_live").fetchone()[0])

    def has_all_changes_of(self, revision: int) -> bool:
        """Return whether every known change of the compact revision is retained or listed by `deletes`."""
        query = """SELECT (SELECT count(*) FROM retained WHERE main = ?1)
                        + (SELECT count(*) FROM found WHERE main = ?1 AND version = 0)
                        = (SELECT max(sub) + 1 FROM found WHERE main = ?1)"""
        return bool(self._db.execute(query, (revision,)).fetchone()[0])

    def close(self) -> None:
        self._db.close()

    def _changes(self, source: str) -> Iterator[Change]:
        return map(Change._make, self._db.execute(f"SELECT {_COLUMNS} FROM {source}"))  # noqa: S608 (constants)


def _retained(by_key: Iterable[Change], compact_revision: int) -> Iterator[tuple[object, ...]]:
    """Yield the changes that a finished compaction keeps, each with whether it is the live version."""
    existed = False
    for change, next_change in pairwise(chain(by_key, [_NO_CHANGE])):
        is_last = next_change.key != change.key
        if change.main > compact_revision:
            if existed == (change.version == 1):
                raise SnapshotDamaged(
                    change.offset,
                    f"the change at revision {change.main} does not follow the previous version of its key. "
                    "If etcd itself is healthy, compact it at its current revision, and save it again",
                )
            yield *change, is_last and change.version > 0
        elif change.version and (is_last or next_change.main > compact_revision):
            yield *change, is_last
        existed = not is_last and change.version > 0
