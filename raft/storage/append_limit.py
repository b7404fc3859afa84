"""The append limit: a promise on disk that this process appends nothing to its log after a certain time. The
next process on the machine reads it to tell how long the log has been quiet (raft/runtime/quiet_time.py).

    append-limit    the boot id, the member's start id, and a deadline in seconds since the boot

No entry reaches the log after that time, unless a later time is written first (LogStore.write). So the next
process knows by when everything in its log had arrived.

It is synced like the log: otherwise a disk that vanishes and comes back could have the whole log, but an
earlier time. The deadline is meaningless after a reboot, or after a start of release c576c7b or c5f6273,
which ignore this file.
"""

from __future__ import annotations

import os
import time
from struct import Struct
from typing import Final

from raft.storage.disk import Disk
from raft.storage.starts import Starts

APPEND_LIMIT_NAME: Final = "append-limit"
_BOOT_ID_PATH: Final = "/proc/sys/kernel/random/boot_id"
_LIMIT: Final = Struct("<36sQd")
_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC keeps running during sleep."""

AHEAD_S: Final = 0.25
"""How far ahead the deadline is set, so that not every log write needs a write to this file. After a restart,
entries appear more recent than they are by up to this much."""


def machine_s() -> float:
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


class AppendLimit:
    def __init__(self, disk: Disk, directory: str, starts: Starts) -> None:
        """`starts` must already include the current start. Raises OSError."""
        self._disk = disk
        self._path = f"{directory}/{APPEND_LIMIT_NAME}"
        self._starts = starts
        self._boot_id = _boot_id()
        self.of_last_start = self._read()
        """The limit that the previous process wrote, or None if it is unknown."""
        self._limit_s = 0.0
        if self.of_last_start is not None:
            self._write(self.of_last_start)  # this process may end before it appends anything

    def _read(self) -> float | None:
        try:
            file = self._disk.open(self._path)
        except FileNotFoundError:
            return None
        try:
            found = file.read_at(_LIMIT.size, 0)
        finally:
            file.close()
        if len(found) != _LIMIT.size:
            return None
        boot_id, start, limit_s = _LIMIT.unpack(found)
        is_known = (boot_id, start) == (self._boot_id, self._starts.previous) and not self._starts.is_copied
        return float(limit_s) if is_known else None

    def extend(self) -> None:
        """Extend the deadline if it has passed. Raises OSError, after which nothing may be appended."""
        now_s = machine_s()
        if now_s > self._limit_s:
            self._limit_s = now_s + AHEAD_S
            self._write(self._limit_s)

    def _write(self, limit_s: float) -> None:
        file = self._disk.open(self._path, create=True)
        try:
            file.write_at(_LIMIT.pack(self._boot_id, self._starts.own, limit_s), 0)
            file.sync_data()
        finally:
            file.close()
