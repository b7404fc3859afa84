"""The append-only files that hold the large values of one state. ADR 0039 has their life cycle.

A file is a plain sequence of values: their lengths and checksums are in the pointers (kvstore.mvcc.stubs).
Only the process that has created a file appends to it. So a torn tail needs no repair, and copies of a state
can share its files.

Errors are plyvel's, so that an unwritable file is treated like an unwritable table. A value that cannot be
read raises ValueDamaged (kvstore.storage.damage).
"""

import errno
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from stat import S_ISLNK
from threading import Lock
from typing import Final
from weakref import WeakSet

from zlib_ng.zlib_ng import crc32

from kvstore import accelerated
from kvstore.mvcc.stubs import POINTER, POINTER_BYTES, pointer_of
from kvstore.storage import plyvel
from kvstore.storage.damage import ValueDamaged, ValueId
from raft import sync_file, sync_path

SUFFIX: Final = ".values"
_NAME: Final = re.compile(r"([0-9]{6,19})\.values")
_NEWEST_NAME: Final = "NEWEST"
"""Name of the file that records the highest file number so far. If that value file goes missing, its name is
not reused, so it can be restored. Nothing else depends on this precaution, so the file is not synced, and
errors are ignored."""

FILE_BYTES = 32 * 1024 * 1024
"""A file is sealed at this size. Space is reclaimed in whole files, unless the disk is nearly full."""

READ_FILES_MAX = 64
"""The size of the cache of read descriptors. Reopening a file costs about as much as reading a value."""
WRITTEN_FILES_MAX = 32
"""The maximum number of written files kept open until the next sync. Only a bulk load reaches it."""

WRITEBACK_BYTES = 4 * 1024 * 1024
"""Values are synced in the background in portions of this size. Otherwise the kernel or a flush would write
hundreds of megabytes at once, and the log's syncs would wait behind them."""

_UNREADABLE: Final = (errno.EIO, errno.EBADMSG)
"""Error codes for a bad sector, and for a checksum mismatch detected by the file system."""


def file_name(number: int) -> str:
    return f"{number:06}{SUFFIX}"


class Pin:
    """Prevents the removal of a set of value files for as long as a reference to this object exists."""

    def __init__(self, numbers: set[int]) -> None:
        self.numbers = numbers


class ValueFiles:
    """The value files of one state. A file is *sealed* once nothing more will be appended, and *retired* once
    no current record points to it. One thread appends, seals and retires; any may read, sync and remove."""

    def __init__(self, slot: str) -> None:
        """Find the files in `slot`. Raises OSError."""
        self._slot = slot
        numbers = {int(match[1]) for name in os.listdir(slot) if (match := _NAME.fullmatch(name))}
        self.sizes = {number: os.path.getsize(self._path(number)) for number in numbers}
        """The sizes of the files that are not retired, by number."""
        self.pin = Pin(numbers)
        """The pin that new readers must hold."""
        self._former_pins: WeakSet[Pin] = WeakSet()
        self._newest = max(numbers, default=0)
        with suppress(OSError, ValueError):
            self._newest = max(self._newest, int(Path(slot, _NEWEST_NAME).read_bytes()))
        self._is_sealed = True
        self.appended_bytes = self._synced_bytes = 0
        self._newest_synced_entry = self._newest
        """The newest file whose directory entry needs no sync."""
        self._failure: str | None = None
        self._writers: dict[int, int] = {}
        self._readers: dict[int, int] = {}
        self._is_closed = False
        self._lock = Lock()
        """Guards the descriptors. It is never held during a sync."""
        self._sync_lock = Lock()

    def _path(self, number: int) -> str:
        return os.path.join(self._slot, file_name(number))

    @property
    def size_bytes(self) -> int:
        return sum(self.sizes.values())

    def read(self, record: bytes, stub: bytes) -> bytes:
        """Read and verify the value that `record`'s `stub` points to. Raises plyvel.Error."""
        number, offset, length, checksum = POINTER.unpack_from(stub, -POINTER_BYTES)
        try:
            with self._lock:
                stored = os.pread(self._reader(number), length, offset)
        except OSError as error:
            raise self._read_error(record, stub, error) from error
        if len(stored) != length or crc32(stored) != checksum:
            raise self.damaged(record, stub, "has a checksum mismatch")
        return stored

    @contextmanager
    def descriptors(self) -> Iterator[Callable[[int], int]]:
        """Yield a function that returns a descriptor to read the file with a given number, or raises OSError.
        The descriptor is valid until the next call, or the end of the block."""
        with self._lock:
            yield self._reader

    def find_damaged(self, stubs: Sequence[tuple[bytes, bytes]]) -> list[ValueDamaged]:
        """Read the values of these records and stubs, and return the errors of the damaged ones. Raises
        plyvel.Error. Uses its own descriptors, so its I/O blocks no other reader."""
        damaged = []
        if not self._verify_in_bulk(stubs):
            for record, stub in stubs:
                try:
                    self._verify(record, stub)
                except ValueDamaged as error:
                    damaged.append(error)
        return damaged

    def _verify_in_bulk(self, stubs: Sequence[tuple[bytes, bytes]]) -> bool:
        """Verify values in bulk, with one system call for all that lie close together."""
        if accelerated.bulk_reader is None:
            return False
        with ExitStack() as opened:

            @lru_cache(maxsize=1)
            def descriptor_of(number: int) -> int:
                opened.close()
                descriptor = os.open(self._path(number), os.O_RDONLY)
                opened.callback(os.close, descriptor)
                return descriptor

            try:
                accelerated.bulk_reader.gather(tuple(stubs), descriptor_of, crc32)
            except OSError:
                return False
        return True

    def _verify(self, record: bytes, stub: bytes) -> None:
        number, offset, length, checksum = POINTER.unpack_from(stub, -POINTER_BYTES)
        try:
            with open(self._path(number), "rb", buffering=0) as file:
                stored = os.pread(file.fileno(), length, offset)
        except OSError as error:
            raise self._read_error(record, stub, error) from error
        if len(stored) != length or crc32(stored) != checksum:
            raise self.damaged(record, stub, "has a checksum mismatch")

    def damaged(self, record: bytes, stub: bytes, how: str) -> ValueDamaged:
        number, offset, _, _ = pointer_of(stub)
        reason = f"the value file {self._path(number)} {how} (offset {offset})"
        return ValueDamaged(ValueId.of(record, stub), reason)

    def _read_error(self, record: bytes, stub: bytes, cause: OSError) -> Exception:
        if cause.errno == errno.ENOENT:
            return self.damaged(record, stub, "is missing")
        if cause.errno in _UNREADABLE:
            return self.damaged(record, stub, f"is unreadable ({cause.strerror})")
        error: Exception = plyvel.IOError(f"IO error: {self._path(pointer_of(stub)[0])}: {cause.strerror}")
        return error

    def prefetch(self, stub: bytes) -> None:
        """Ask the kernel to read ahead the value of `stub`, so that `read` need not wait for the disk."""
        if sys.platform == "linux":
            number, offset, length, _ = POINTER.unpack_from(stub, -POINTER_BYTES)
            try:
                with self._lock:
                    os.posix_fadvise(self._reader(number), offset, length, os.POSIX_FADV_WILLNEED)
            except OSError:
                return  # `read` reports any real error

    def _reader(self, number: int) -> int:
        if number in self._readers:
            return self._readers[number]
        if self._is_closed:
            raise RuntimeError("the value files are closed")  # as plyvel does
        if len(self._readers) >= READ_FILES_MAX:
            os.close(self._readers.pop(next(iter(self._readers))))
        descriptor = self._readers[number] = os.open(self._path(number), os.O_RDONLY)
        return descriptor

    def append(self, values: Sequence[bytes]) -> list[bytes]:
        """Write `values` without a sync, and return their pointers. Raises plyvel.Error."""
        self._check_writable()
        if len(self._writers) >= WRITTEN_FILES_MAX:
            self.sync()
        data = memoryview(b"".join(values))
        try:
            with self._lock:
                if self._is_sealed or self.sizes[self._newest] >= FILE_BYTES:
                    self._begin_file()
                number, offset = self._newest, self.sizes[self._newest]
                written = 0
                while written < len(data):
                    written += os.write(self._writers[number], data[written:])
                self.sizes[number] += written
                self.appended_bytes += written
        except OSError as error:
            raise self._fail("written", error) from error
        pointers = []
        for value in values:
            pointers.append(POINTER.pack(number, offset, len(value), crc32(value)))
            offset += len(value)
        return pointers

    def _begin_file(self) -> None:
        number = self._newest + 1
        self._writers[number] = os.open(self._path(number), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._newest, self._is_sealed = number, False
        self.sizes[number] = 0
        self.pin.numbers.add(number)
        self.record_newest()

    def record_newest(self) -> None:
        """Record the highest file number, so that later processes never reuse a name."""
        if self._newest:
            with suppress(OSError):
                descriptor = os.open(os.path.join(self._slot, _NEWEST_NAME), os.O_WRONLY | os.O_CREAT, 0o600)
                with open(descriptor, "wb") as file:  # in place: ext4 would flush a truncated file at once
                    file.write(b"%d\n" % self._newest)

    def seal(self) -> None:
        """Seal the current file, so that further values go to a new one."""
        self._is_sealed = True

    def avoid(self, number: int) -> None:
        """Stop appending to a corrupt file."""
        if number == self._newest:
            self.seal()

    @property
    def unsynced_bytes(self) -> int:
        return self.appended_bytes - self._synced_bytes

    @property
    def is_writeback_due(self) -> bool:
        return self.unsynced_bytes >= WRITEBACK_BYTES

    def sync(self) -> None:
        """Make all values so far durable. Raises plyvel.Error. A failure is permanent, since a second sync
        may report success for data that the first one lost."""
        with self._sync_lock:
            self._check_writable()
            with self._lock:
                writers, newest, appended_bytes = dict(self._writers), self._newest, self.appended_bytes
                finished = [number for number in writers if number != newest or self._is_sealed]
            try:
                if appended_bytes > self._synced_bytes:
                    for descriptor in writers.values():
                        sync_file(descriptor, data_only=True)
                if newest > self._newest_synced_entry:
                    sync_path(self._slot)
                with self._lock:
                    for number in finished:
                        os.close(self._writers.pop(number))
            except OSError as error:
                raise self._fail("synced", error) from error
            self._synced_bytes, self._newest_synced_entry = appended_bytes, newest

    def _check_writable(self) -> None:
        if self._failure:
            raise plyvel.IOError(self._failure)

    def _fail(self, what: str, cause: OSError) -> Exception:
        self._failure = f"IO error: a value file could not be {what}: {cause.strerror}"
        error: Exception = plyvel.IOError(self._failure)
        return error

    def retire(self, cuts: Mapping[int, int]) -> None:
        """Retire each sealed file in `cuts` from the given offset on. Offset 0 retires the whole file."""
        for number, cut in cuts.items():
            if cut:
                self.sizes[number] = cut
            else:
                del self.sizes[number]
        self._former_pins.add(self.pin)
        self.pin = Pin(set(self.sizes))

    def unpinned(self, retired: set[int]) -> set[int]:
        """Return those `retired` files that no reader needs."""
        return retired.difference(*(pin.numbers for pin in self._former_pins))

    def remove(self, numbers: Collection[int]) -> None:
        """Free the parts of unpinned files that were retired before the last flush began. Raises OSError."""
        sync_path(self._slot)  # so that no power cut can restore a manifest that needs these files
        for number in numbers:
            with self._lock:
                if number in self._readers:
                    os.close(self._readers.pop(number))
            with suppress(FileNotFoundError):
                if number not in self.sizes:
                    os.unlink(self._path(number))
                elif not self._is_shared(number):
                    os.truncate(self._path(number), self.sizes[number])

    def _is_shared(self, number: int) -> bool:
        """Whether a copy of the state may use the same file, which must then not change. Raises OSError."""
        stats = os.lstat(self._path(number))
        return stats.st_nlink > 1 or S_ISLNK(stats.st_mode)

    def trim(self, ends: Mapping[int, int]) -> None:
        """Truncate each file to its size in `ends`, and remove all other files. Call this only right after
        opening the state, while it has no unflushed changes. Raises OSError."""
        cuts = {
            number: ends.get(number, 0)
            for number, size in self.sizes.items()
            if number not in ends or (ends[number] < size and not self._is_shared(number))
        }
        self.retire(cuts)
        self.remove(cuts)

    def close(self) -> None:
        """Close all descriptors, without a sync. Idempotent."""
        with self._sync_lock, self._lock:
            self._is_closed = True
            self._failure = self._failure or "the value files are closed"
            for descriptors in (self._readers, self._writers):
                while descriptors:
                    os.close(descriptors.popitem()[1])
