"""How snapshots and backups of storage format 5 carry each large value once.

A live key has its value in two records: its latest version (`c`), and the event of its last put (`r`). For a
large value the sender leaves out the first, and marks the second as EVENT_LATEST. The receiver makes both
from that event. So neither side must remember anything, a transfer can resume anywhere, and values are read
in the order in which they were written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from kvstore.errors import ApiError, Code
from kvstore.mvcc.history import Record
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    HEADER_BYTES,
    INDEX,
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
from kvstore.mvcc.stubs import LARGE_BYTES_MIN, STUB_MIN, head_of, make_stub, pointer_of
from kvstore.mvcc.view import SnapshotView

SHARED_BYTES_MIN: Final = LARGE_BYTES_MIN
"""A value that is smaller with its header is sent twice, since the receiver would have to write it to LevelDB
out of order. Receivers do not depend on this number."""

SKIPPED_BYTES_MAX: Final = 512 * 1024
"""How much is left out between two yield points. Each record counts as at least SHARED_BYTES_MIN."""

EVENT_LATEST: Final = b"\x02"
"""The flags of an event that is the latest version of its key. No state has it."""

_STUB_LATEST: Final = make_stub(EVENT_LATEST, b"")
"""The same flags in a stub."""
_PUT: Final = bytes([EVENT_PUT])

FILTER_SLOTS: Final = 1024 * 1024


class _Superseded:
    """A Bloom filter of the events that are not the last of their key. It is filled from the `k` records,
    which precede all events in a scan, and saves a seek for each other event."""

    def __init__(self) -> None:
        self._slots = bytearray(FILTER_SLOTS)
        self._previous = b""

    def record_index_entry(self, name: bytes) -> None:
        previous, self._previous = self._previous, name
        if previous[:-REVISION_BYTES] == name[:-REVISION_BYTES]:
            self._slots[hash(previous[-REVISION_BYTES:]) % FILTER_SLOTS] = True

    def may_include(self, event_name: bytes) -> bool:
        return bool(self._slots[hash(event_name[-REVISION_BYTES:]) % FILTER_SLOTS])


def share_values(
    view: SnapshotView, records: Iterable[Record | None], *, is_complete: bool = True
) -> Iterator[Record | None]:
    """Yield the `records` of `view` as they are sent, and None at yield points. Stubs remain stubs.

    If the scan `is_complete`, raises ApiError at its end unless the marked events stand for exactly the
    versions that were left out. So a damaged state never yields a copy that silently lacks a key.
    """

    def is_last_event(name: bytes, event: bytes) -> bool:
        if is_complete and not superseded.may_include(name):
            return True
        prefix = index_prefix(key_of_event(event))
        last = view.last(prefix, prefix + pack_revision(view.revision + 1, 0))
        return last is not None and last[0].endswith(name[len(EVENT) :])

    superseded = _Superseded()
    unmatched = skipped_bytes = 0
    for record in records:
        if record is None or (len(record[1]) < SHARED_BYTES_MIN and record[1] < STUB_MIN):
            if record is not None and record[0][:1] == INDEX:
                superseded.record_index_entry(record[0])
            yield record
            continue
        name, value = record
        latest = _large_head(view, name, value)
        if latest and name[:1] == LATEST:
            unmatched += hash(latest)
            skipped_bytes += max(len(name) + len(value), SHARED_BYTES_MIN)
            if skipped_bytes >= SKIPPED_BYTES_MAX:
                skipped_bytes = 0
                yield None
        elif latest and is_last_event(name, value):
            unmatched -= hash(latest)
            yield name, (EVENT_LATEST if value < STUB_MIN else _STUB_LATEST) + value[1:]
        else:
            yield record
    if unmatched and is_complete:
        raise ApiError(
            Code.DATA_LOSS,
            "etcdserver: this member's keys and their history disagree, so a retry here fails again. Use "
            "another member, or save the keys with `quorumlog export`",
        )


def _large_head(view: SnapshotView, name: bytes, value: bytes) -> Record | None:
    """If a record or stub has a large value that no range tombstone covers, return its `c` record's head."""
    if name[:1] == LATEST:
        header_at, head = 0, (name, head_of(name, value)[:HEADER_BYTES])
    elif name[:1] == EVENT:
        header_at = EVENT_HEAD_BYTES + unpack_event_head(value)[1]
        head = LATEST + value[EVENT_HEAD_BYTES:header_at], value[header_at : header_at + HEADER_BYTES]
    else:
        return None
    if (len(value) - header_at if value < STUB_MIN else pointer_of(value)[2]) < SHARED_BYTES_MIN:
        return None
    return None if view.range_tombstones and is_deleted(view.range_tombstones, *head) else head


def unshare_values(records: list[Record]) -> list[Record]:
    """Turn the marked events among `records`, which are in order, into ordinary ones. Return the `c` records
    that they stand for. Raises ValueError."""
    latest: list[Record] = []
    if not records or records[-1][0] < EVENT:
        return latest
    for position, (name, event) in enumerate(records):
        if event[:1] == EVENT_LATEST and name.startswith(EVENT):
            latest.append(_latest_of(name, event))
            records[position] = name, _PUT + memoryview(event)[1:]
    return latest


def _latest_of(name: bytes, event: bytes) -> Record:
    if len(name) == len(EVENT) + REVISION_BYTES and len(event) > EVENT_HEAD_BYTES:
        key = key_of_event(event)
        stored = event[EVENT_HEAD_BYTES + len(key) :]
        revision, _ = unpack_revision(name, len(EVENT))
        if key and len(stored) >= HEADER_BYTES and unpack_header(stored)[1] == revision:
            return LATEST + key, stored
    raise ValueError("an event that is marked as the latest version of its key is invalid")
