"""Deduplicates large values in the snapshots and backups of storage format 5.

A live key has its value in two records: its latest version (`c`), and the event of its last put (`r`). For a
large value the sender omits the `c` record, and marks the event as EVENT_LATEST. The receiver rebuilds both
from that event. As a result, neither side needs to remember earlier records, a transfer can resume at any
record, and values are read in the order in which they were written.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    HEADER_BYTES,
    INDEX,
    INDEX_END,
    LATEST,
    REVISION_BYTES,
    index_prefix,
    key_of_event,
    pack_revision,
    unpack_event_head,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import is_deleted
from kvstore.mvcc.scans import Record, Scan, between, filtered
from kvstore.mvcc.stubs import LARGE_BYTES_MIN, STUB_MIN, head_of, make_stub, pointer_of

if TYPE_CHECKING:
    from kvstore.mvcc.view import SnapshotView

SHARED_BYTES_MIN: Final = LARGE_BYTES_MIN
"""Smaller values (header included) are sent twice, since the receiver would have to write them to LevelDB out
of order. Receivers do not depend on this number."""

EVENT_LATEST: Final = b"\x02"
"""Event flags that mark the latest version of a key. Used only in transfer, never in a state."""

_STUB_LATEST: Final = make_stub(EVENT_LATEST, b"")
"""The same flags in a stub."""
_PUT: Final = bytes([EVENT_PUT])

FILTER_SLOTS: Final = 1024 * 1024


class _Superseded:
    """A Bloom filter of superseded events, built from the history index, which a scan reaches before the
    events. An event that is not in the filter is the latest of its key, which saves a seek to find out."""

    def __init__(self) -> None:
        self._slots = bytearray(FILTER_SLOTS)
        self._previous = b""

    def record_index_entries(self, records: list[Record]) -> None:
        previous, previous_key = self._previous, self._previous[:-REVISION_BYTES]
        for name, _ in between(records, INDEX, INDEX_END):
            key = name[:-REVISION_BYTES]
            if key == previous_key:
                self._slots[hash(previous[-REVISION_BYTES:]) % FILTER_SLOTS] = True
            previous, previous_key = name, key
        self._previous = previous

    def may_include(self, event_name: bytes) -> bool:
        return bool(self._slots[hash(event_name[-REVISION_BYTES:]) % FILTER_SLOTS])


def share_values(view: SnapshotView, scan: Scan, *, is_complete: bool = True) -> Scan:
    """Deduplicate the large values in a `scan` of `view`, for sending. Stubs are not resolved.

    If the scan `is_complete`, check at its end that the marked events match the omitted `c` records exactly,
    and raise ApiError if not. This keeps a corrupt state from producing a copy that silently lacks a key.
    """

    def is_last_event(name: bytes, event: bytes) -> bool:
        if is_complete and not superseded.may_include(name):
            return True
        prefix = index_prefix(key_of_event(event))
        last = view.last(prefix, prefix + pack_revision(view.revision + 1, 0))
        return last is not None and last[0].endswith(name[len(EVENT) :])

    superseded = _Superseded()
    hash_balance = 0
    for records in scan:
        superseded.record_index_entries(records)
        sent = []
        for record in records:
            name, value = record
            if len(value) >= SHARED_BYTES_MIN or value >= STUB_MIN:
                latest = _large_head(view, name, value)
                if latest and name[:1] == LATEST:
                    hash_balance += hash(latest)
                    continue
                if latest and is_last_event(name, value):
                    hash_balance -= hash(latest)
                    record = name, (EVENT_LATEST if value < STUB_MIN else _STUB_LATEST) + value[1:]
            sent.append(record)
        yield from filtered(records, sent)
    if hash_balance and is_complete:
        from kvstore.errors import ApiError, Code  # lazy import: backup readers need not load Raft

        raise ApiError(
            Code.DATA_LOSS,
            "etcdserver: this member's keys and their history disagree, so retrying here will fail. Use "
            "another member, or save the keys with `quorumlog export`",
        )


def _large_head(view: SnapshotView, name: bytes, value: bytes) -> Record | None:
    """Return the `c` record key and header of a version; None if it is small or under a range tombstone."""
    if name[:1] == LATEST:
        offset, head = 0, (name, head_of(name, value)[:HEADER_BYTES])
    elif name[:1] == EVENT:
        offset = EVENT_HEAD_BYTES + unpack_event_head(value)[1]
        head = (
            LATEST + value[EVENT_HEAD_BYTES:offset],
            value[offset : offset + HEADER_BYTES],
        )
    else:
        return None
    if (len(value) - offset if value < STUB_MIN else pointer_of(value)[2]) < SHARED_BYTES_MIN:
        return None
    return None if view.range_tombstones and is_deleted(view.range_tombstones, *head) else head


def unshare_values(records: list[Record]) -> list[Record]:
    """Undo `share_values`: unmark the events in the sorted `records` in place, and return the `c` records
    rebuilt from them. Raises ValueError."""
    latest: list[Record] = []
    if not records or records[-1][0] < EVENT:
        return latest
    for position, (name, event) in enumerate(records):
        if event[:1] == EVENT_LATEST and name.startswith(EVENT):
            latest.append(_rebuild_latest(name, event))
            records[position] = name, _PUT + memoryview(event)[1:]
    return latest


def _rebuild_latest(name: bytes, event: bytes) -> Record:
    if len(name) == len(EVENT) + REVISION_BYTES and len(event) > EVENT_HEAD_BYTES:
        key = key_of_event(event)
        stored = event[EVENT_HEAD_BYTES + len(key) :]
        revision, _ = unpack_revision(name, len(EVENT))
        if key and len(stored) >= HEADER_BYTES and unpack_header(stored)[1] == revision:
            return LATEST + key, stored
    raise ValueError("an event that is marked as the latest version of its key is invalid")
