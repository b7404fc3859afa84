"""Records when entries were last appended to the log. The next process on the machine reads this to learn how
long the log has been idle (raft/runtime/quiet_time.py).

    last-append     the boot id, the member's start id, a batch number, and a time in seconds since the boot

The record states that all entries up to this batch had arrived by that time. It is written before each log
batch and never synced: it is meaningless after a reboot, and the page cache holds it until then. A disk that
is detached and reattached may have the whole log but a stale record, which is ignored because its batch
number is too low.
"""

import os
import time
from struct import Struct
from typing import Final

from raft.storage.disk import Disk, FileWrite
from raft.storage.starts import Starts

LAST_APPEND_NAME: Final = "last-append"
_BOOT_ID_PATH: Final = "/proc/sys/kernel/random/boot_id"
_RECORD: Final = Struct("<36sQQd")
_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC keeps running during sleep."""


def uptime_s() -> float:
    """Return the time since the machine's boot. It includes time spent suspended."""
    return time.clock_gettime(_BOOT_CLOCK)


def _boot_id() -> bytes:
    """Return 36 bytes that differ for each boot. Without /proc, as on macOS or in a chroot, they differ
    for each call, so every start counts as the first since the boot."""
    try:
        with open(_BOOT_ID_PATH, "rb") as file:
            return file.read(36)
    except OSError:
        return os.urandom(36)


class LastAppend:
    """The open last-append file, which only the log's writer uses. `starts` must already include the current
    start, and `last_batch` is the log's last batch number. Construction raises OSError."""

    def __init__(self, disk: Disk, directory: str, starts: Starts, last_batch: int) -> None:
        self._start = starts.own
        self._boot_id = _boot_id()
        self._file = disk.open(f"{directory}/{LAST_APPEND_NAME}", create=True)
        try:
            stored_s = self._read(starts, last_batch)
            self.time_s = uptime_s() if stored_s is None else stored_s
            """The uptime by which all entries of the log had arrived."""
            file, data, offset = self.stage(last_batch, has_entries=False)
            file.write_at(data, offset)  # this process may end before it writes a batch
        except BaseException:
            self._file.close()
            raise

    def _read(self, starts: Starts, last_batch: int) -> float | None:
        data = self._file.read_at(_RECORD.size, 0)
        if len(data) != _RECORD.size or starts.is_copied:
            return None
        boot_id, start, batch, time_s = _RECORD.unpack(data)
        is_current = (boot_id, start) == (self._boot_id, starts.previous) and batch >= last_batch
        return float(time_s) if is_current else None

    def stage(self, batch: int, *, has_entries: bool) -> FileWrite:
        """Return the write that must precede the write of `batch`."""
        if has_entries:
            self.time_s = uptime_s()
        return self._file, _RECORD.pack(self._boot_id, self._start, batch, self.time_s), 0

    def close(self) -> None:
        self._file.close()
