"""An in-memory filter of the keys in a state, and a cache of a few values, to spare reads of LevelDB.

LevelDB counts the reads that miss in a table. After a few hundred, it merges that table with all
below it. Each put of a new key would be such a read, so LevelDB would rewrite a large part of the state after
each flush.

This is a Bloom filter. It may take a missing key for a known one, and then LevelDB answers. It never misses a
key, or the members' states would differ: each write of the store is added, and until the keys that the state
had before are read as well (`learn`), every key may be there.

It also keeps the records that were last read or written: up to 4,096 of at most 2 KiB, then it is cleared. A
txn compares a key and then changes it, and a distributed transaction does so again a moment later. An old
value would let the members' states differ, too. So whoever changes a `c` record in LevelDB calls
`note_write`, or else `forget_values`. What is still in a delayed batch is not known here.
"""

from __future__ import annotations

from typing import Any, Final

from kvstore.mvcc.keys import LATEST, LATEST_END
from kvstore.mvcc.txn import compiled
from kvstore.mvcc.view import KnownKeys, SnapshotView
from kvstore.slices import Sliced

WORDS_MIN: Final = 1 << 17
WORDS_MAX: Final = 1 << 23
"""64 MiB. With 5 million keys, one missing key in 150 is taken for a known one, and with more keys more."""
LEARNED_AT_ONCE: Final = 256
"""Keys that `learn` adds between two yield points."""


class _Uncompiled:
    """Knows no keys. In Python, a filter would take as long as LevelDB."""

    is_complete = False

    def add(self, record: bytes) -> None:
        pass

    def read(self, db: Any, record: bytes) -> bytes | None:
        stored: bytes | None = db.get(record, verify_checksums=True)
        return stored

    def note_write(self, record: bytes, stored: bytes | None) -> None:
        pass

    def forget_values(self) -> None:
        pass


def known_keys(*, is_complete: bool) -> KnownKeys:
    """Begin to know the keys of a state. `is_complete`: it has none yet."""
    if compiled is None:
        return _Uncompiled()
    known: KnownKeys = compiled.KnownKeys(WORDS_MIN, WORDS_MAX, is_complete=is_complete)
    return known


def learn(known: KnownKeys, view: SnapshotView) -> Sliced[None]:
    """Add all records of `view`, in slices. It must have been made after `known`."""
    for number, record in enumerate(view.keys(LATEST, LATEST_END), 1):
        known.add(record)
        if number % LEARNED_AT_ONCE == 0:
            yield
    known.is_complete = True
