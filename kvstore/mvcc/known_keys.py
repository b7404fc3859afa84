"""An in-memory filter of the keys in a state, and a small value cache, to avoid LevelDB reads.

LevelDB counts the reads that miss in a table. After a few hundred, it compacts that table into the next level
(a seek compaction). Each put of a new key would be such a read, so LevelDB would rewrite a large part of the
state after each flush.

This is a Bloom filter. After a false positive, LevelDB is read. A false negative would make the members'
states diverge, so every write is added, and until the existing keys are loaded as well (`learn`), any key
counts as possibly present.

The cache holds the records that were last read or written: up to 4,096 of at most 2 KiB, then it is cleared.
A txn compares a key and then changes it, and a distributed transaction does so again a moment later. A stale
value would also make the states diverge. So any code that changes a `c` record in LevelDB must call
`note_write` or `forget_values`. Changes that are still in a delayed batch are not reflected here.
"""

from __future__ import annotations

from typing import Any, Final

from kvstore.mvcc.keys import LATEST, LATEST_END
from kvstore.mvcc.txn import compiled
from kvstore.mvcc.view import KnownKeys, SnapshotView
from kvstore.slices import Sliced

WORDS_MIN: Final = 1 << 17
WORDS_MAX: Final = 1 << 23
"""64 MiB. With 5 million keys the false positive rate is 1 in 150, and it rises with more keys."""
LOADED_AT_ONCE: Final = 256
"""Keys that `learn` adds between two yield points."""


class _Uncompiled:
    """The fallback without compiled code: always reads LevelDB, since a Python filter would be no faster."""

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
    """Create the filter for a state. `is_complete`: the state is empty, so no keys need loading."""
    if compiled is None:
        return _Uncompiled()
    known: KnownKeys = compiled.KnownKeys(WORDS_MIN, WORDS_MAX, is_complete=is_complete)
    return known


def learn(known: KnownKeys, view: SnapshotView) -> Sliced[None]:
    """Add all keys of `view` to the filter, in slices. `view` must have been opened after `known` was
    created."""
    for number, record in enumerate(view.keys(LATEST, LATEST_END), 1):
        known.add(record)
        if number % LOADED_AT_ONCE == 0:
            yield
    known.is_complete = True
