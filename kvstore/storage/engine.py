"""A plyvel-like interface over LevelDB and its value files, which works with both storage formats.

For a large value, LevelDB holds only a *stub* that points into a value file (kvstore.mvcc.stubs). Reads
resolve stubs transparently. All writes go through this module, which ensures that a stub never becomes
durable before its value (ADR 0039).
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from threading import Lock
from time import monotonic
from typing import Any, Final, Self

from kvstore.mvcc import stubs
from kvstore.mvcc.keys import EVENT, HEADER_BYTES, LATEST, key_of_event
from kvstore.mvcc.stubs import FAMILIES, POINTER_BYTES, STUB_MIN, head_of, header_offset, make_stub
from kvstore.storage.value_files import Pin, ValueFiles

LAST_SYNC_BYTES = 512 * 1024
EARLY_SYNCS_MAX = 3
"""Applying is paused during the last sync before a flush. To keep that pause short, up to `EARLY_SYNCS_MAX`
earlier syncs first try to reduce the unsynced data to `LAST_SYNC_BYTES`."""
PAUSE_S_MAX = 0.5
"""Maximum pause, since reads and renewals wait behind it. Applying then continues with inline values."""

_MEMORY_PROPERTY: Final = b"leveldb.approximate-memory-usage"
"""The size of the memtables and the block cache together."""


class Engine:
    """The records of one state. One thread reads and writes them. Any thread may iterate or read metadata,
    and one at a time may flush. Methods raise plyvel.Error."""

    def __init__(self, raw: Any, files: ValueFiles, memtable_bytes_max: int) -> None:
        """Take ownership of `raw` and `files`. `raw` is the LevelDB, which flushes automatically once its
        memtable exceeds `memtable_bytes_max`."""
        self.raw = raw
        """The underlying LevelDB, whose records may be stubs. Use it only for reading."""
        self.files = files
        self.name: str = raw.name
        self.get_property = raw.get_property
        self.approximate_size = raw.approximate_size
        self.on_stub: Callable[[bytes, bytes], None] | None = None
        """Called with each `c` record for which `write` has stored a stub, and with that stub."""
        self._memtable_bytes_max = memtable_bytes_max
        self._write_lock = Lock()
        self._closed_log: int | None = None
        """During a flush, the WAL number of the memtable that must receive no more pointers."""
        self._may_have_auto_flushed = False
        """Whether a write found the memtable full during this flush. If so, a new WAL does not prove that the
        flush has switched memtables."""
        self._pause_end_s = 0.0
        self._written_bytes = self._flushed_bytes = 0

    @property
    def unflushed_bytes(self) -> int:
        """The size of the writes that are in no table yet, uncompressed."""
        return self._written_bytes - self._flushed_bytes

    def table_bytes(self) -> int:
        """Return the size of the tables, excluding those that a compaction is writing or has replaced."""
        size_bytes: int = self.approximate_size(b"", b"\xff")
        return size_bytes

    @property
    def has_value_files(self) -> bool:
        """Whether any value files exist. This is only a hint that there are stubs: a damaged state may have
        lost its files."""
        return bool(self.files.sizes)

    @property
    def closed(self) -> bool:
        return bool(self.raw.closed)

    def close(self) -> None:
        self.raw.close()
        self.files.close()

    # -- reading ------------------------------------------------------------------------------------------

    def resolve_stub(self, record: bytes, value: bytes) -> bytes:
        """Return a record including its value, given its raw LevelDB entry."""
        if value < STUB_MIN:
            return value
        family = record[:1]
        if family == LATEST:
            return self.files.read(record, value)
        if family == EVENT:
            return head_of(record, value)[:-HEADER_BYTES] + self.files.read(record, value)
        return value

    def get(
        self, record: bytes, default: bytes | None = None, *, verify_checksums: bool = True
    ) -> bytes | None:
        value: bytes | None = self.raw.get(record, verify_checksums=verify_checksums)
        if value is None:
            return default
        return value if value < STUB_MIN else self.resolve_stub(record, value)

    def iterator(self, **options: Any) -> Any:
        """Iterate over a point-in-time view of the records. `options` are passed to plyvel."""
        with self._write_lock:
            pin, raw_iterator = self.files.pin, self.raw.iterator(**options)
        has_values = options.get("include_value", True)
        return _ResolvingIterator(self, raw_iterator, pin) if has_values else raw_iterator

    # -- writing ------------------------------------------------------------------------------------------

    def write_batch(self) -> Batch:
        """Return a batch that stores its records in LevelDB as they are."""
        return Batch(self)

    def separating_batch(self) -> SeparatingBatch:
        """Return a batch that stores large values in files. The state's format must allow them."""
        return SeparatingBatch(self)

    def put(self, record: bytes, value: bytes) -> None:
        with self.write_batch() as batch:
            batch.put(record, value)

    def delete(self, record: bytes) -> None:
        with self.write_batch() as batch:
            batch.delete(record)

    def write(self, batch: Any, large: dict[bytes, bytes] | None = None, *, may_inline: bool = True) -> bool:
        """Write a plyvel batch together with `large` records, whose values go to a file.

        Return False if a flush forbids new pointers. In that case the values were stored inline if
        `may_inline`, and otherwise nothing was written.
        """
        with self._write_lock:
            if (self.files.unsynced_bytes or self._closed_log is not None) and self._is_memtable_full():
                self._may_have_auto_flushed = True
                self.files.sync()  # this write makes LevelDB flush the earlier ones
            is_closed = bool(large) and self._is_memtable_closed()
            if is_closed and not may_inline:
                return False
            written = list(large.items() if is_closed else self._separate(large)) if large else []
            for record, value in written:
                batch.put(record, value)
            self._written_bytes += batch.approximate_size()
            batch.write()
        if self.on_stub is not None and not is_closed:
            for record, stub in written:
                if record[:1] == LATEST:
                    self.on_stub(record, stub)
        return not is_closed

    def load(self, batch: SeparatingBatch) -> None:
        """Bulk-load `batch` into a state that is not active yet. A crash discards such a state, so values
        need not be synced before their stubs. Events reuse the values of `c` records from earlier batches."""
        large = batch.large
        for record, value in list(large.items()):
            if record.startswith(EVENT) and (latest := LATEST + key_of_event(value)) not in large:
                stub, start = self.raw.get(latest, b"", verify_checksums=True), header_offset(record, value)
                head = value[: start + HEADER_BYTES]
                is_same_version = stub >= STUB_MIN and head_of(latest, stub) == head[start:]
                if is_same_version and self.files.read(latest, stub) == value[start:]:
                    batch.raw.put(record, make_stub(head, stub[-POINTER_BYTES:]))
                    del large[record]
        for record, stub in self._separate(large) if large else ():
            batch.raw.put(record, stub)
        batch.raw.write()

    def _separate(self, large: dict[bytes, bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Append the values of `large` to a file, and yield their stubs. An event shares the copy of its `c`
        record."""
        values = {record: value for record, value in large.items() if record[:1] == LATEST}
        heads = [(record, value[:HEADER_BYTES], record) for record, value in values.items()]
        for record, event in large.items():
            if record not in values:
                owner, start = LATEST + key_of_event(event), header_offset(record, event)
                latest = values.get(owner, b"")
                if start + len(latest) != len(event) or not event.endswith(latest):
                    owner, values[record] = record, event[start:]
                heads.append((record, event[: start + HEADER_BYTES], owner))
        pointers = dict(zip(values, self.files.append(list(values.values())), strict=True))
        for record, head, owner in heads:
            yield record, make_stub(head, pointers[owner])

    def _is_memtable_full(self) -> bool:
        return int(self.get_property(_MEMORY_PROPERTY)) >= self._memtable_bytes_max

    # -- flushing -----------------------------------------------------------------------------------------

    def compact_range(self, **bounds: bytes) -> None:
        """Sync the value files, flush the memtable, and compact a range. Also raises OSError."""
        has_new_values = self.files.unsynced_bytes > 0
        for _ in range(EARLY_SYNCS_MAX):
            self.files.sync()
            if self.files.unsynced_bytes <= LAST_SYNC_BYTES:
                break
        try:
            with self._write_lock:
                self._closed_log = newest_log(self.name)
                written_bytes = self._written_bytes
                self._may_have_auto_flushed = False
                self._pause_end_s = monotonic() + PAUSE_S_MAX if has_new_values else 0.0
            self.files.sync()
            self.raw.compact_range(**bounds)
            self._flushed_bytes = written_bytes
        finally:
            with self._write_lock:
                self._closed_log = None

    def wants_pause(self) -> bool:
        """Whether writers should pause briefly, because a flush would force their large values inline."""
        if self._closed_log is None or monotonic() >= self._pause_end_s:
            return False
        with self._write_lock:
            return self._is_memtable_closed()

    def _is_memtable_closed(self) -> bool:
        """Whether a flush has begun its last sync, and LevelDB has not switched memtables yet.

        A new WAL reveals the switch at once, whereas `compact_range` also waits for any running compaction.
        """
        if self._closed_log and not self._may_have_auto_flushed:
            with suppress(OSError):  # on error, the memtable counts as closed until the flush ends
                if newest_log(self.name) > self._closed_log:
                    self._closed_log = None
        return self._closed_log is not None


def newest_log(slot: str) -> int:
    """Return the number of LevelDB's WAL, which rises with each new memtable. Raises OSError."""
    logs = (int(name.removesuffix(".log")) for name in os.listdir(slot) if name.endswith(".log"))
    return max(logs, default=0)  # empty if a rejected second process removed the WALs


class Batch:
    """An atomic write batch."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._raw = raw = engine.raw.write_batch()
        self.put, self.delete, self.clear = raw.put, raw.delete, raw.clear

    def write(self) -> None:
        self._engine.write(self._raw)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.write()


class SeparatingBatch:
    """A batch whose large values go to a value file. It may change each record only once."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.raw = engine.raw.write_batch()
        self.delete = self.raw.delete
        self.large: dict[bytes, bytes] = {}
        self.separated_bytes = 0
        """The original size of the records that `write` has replaced with stubs."""

    def put(self, record: bytes, value: bytes) -> None:
        excess = len(value) - stubs.LARGE_BYTES_MIN
        if excess >= 0 and record.startswith(FAMILIES) and excess >= header_offset(record, value):
            self.large[record] = value
        else:
            self.raw.put(record, value)

    def write(self) -> None:
        if self._engine.write(self.raw, self.large):
            self.separated_bytes = sum(map(len, self.large.values()))


class _ResolvingIterator:
    """Wraps a plyvel iterator: reads the values of stubs, and pins their files until it is closed."""

    def __init__(self, engine: Engine, raw_iterator: Any, pin: Pin) -> None:
        self._resolve_stub = engine.resolve_stub
        self._iterator = raw_iterator
        self._pin: Pin | None = pin

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        for item in self._iterator:
            yield item if item[1] < STUB_MIN else (item[0], self._resolve_stub(*item))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._iterator.close()
        self._pin = None
