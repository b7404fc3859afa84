"""Segment files of the log: their names, and how a segment is preallocated.

A segment is named after its generation, a number that rises by one with each segment and is never used
again. The first is 1. `<generation>.segment.new` is being preallocated, and
`<generation>.segment.torn-<n>` is a copy of a torn tail that recovery truncated. Neither is part of the log.

A segment is filled with zeros before it is used, so that a sync on the hot path has no file size and no block
list to write. Filling 64 MiB at once
would stall the writer, and on ext4 also the syncs of other files. So it happens in synced chunks while the
writer is idle, under a temporary name. A segment under its final name always has all of its zeros.

Filling doubles what the log writes, which pays only for small batches. After a segment of large ones, the
next is allocated without being written (fallocate). It reads as zeros all the same.

On a nearly full disk no segment is preallocated, and an unused one is removed at startup, which needs the
space.

A dropped segment is removed, and its file is not reused. Reuse would save the filling only if the old bytes
stayed in the file, because overwriting them with zeros costs as much as a new file. But then a torn write
could not be told from old content, unless that happened to contain a whole frame, and recovery could neither
save nor truncate exactly what was torn.
"""

from __future__ import annotations

import re

from raft.storage.disk import Disk, File

_NAME = re.compile(r"([0-9a-f]{16})\.segment")
_NAME_OR_COPY = re.compile(r"([0-9a-f]{16})\.segment(\.torn-[0-9]+)?")
_TEMPORARY_SUFFIX = ".new"
_PIECE_BYTES = 1024 * 1024
_ZEROS_BYTES = 64 * 1024
"""How many zeros one call writes. Linux may keep them as one folio, and goes through all blocks of a folio at
each later write and sync there. So larger writes would make each append cost more CPU time."""
SPARE_FREE_SEGMENTS = 4
"""With less free space than this many segments, none is preallocated."""
TORN_COPIES_MAX = 16
"""Copies of torn tails kept for one segment. If there are more, the last one is replaced."""


def segment_path(directory: str, generation: int) -> str:
    return f"{directory}/{generation:016x}.segment"


def list_segments(disk: Disk, directory: str) -> list[int]:
    """Return the generations of all segments in `directory`, in ascending order. Other files are ignored."""
    matches = (_NAME.fullmatch(name) for name in disk.listdir(directory))
    return sorted(int(match[1], 16) for match in matches if match)


def remove_leftovers(disk: Disk, directory: str) -> None:
    """Remove unfinished segments that nobody is filling."""
    for name in disk.listdir(directory):
        if name.endswith(_TEMPORARY_SUFFIX):
            disk.unlink(f"{directory}/{name}")


def has_room_for_spare(disk: Disk, directory: str, segment_bytes: int, filled_bytes: int = 0) -> bool:
    """Whether the disk has enough free space to preallocate a segment. `filled_bytes`:
    what that segment has taken already."""
    return disk.free_bytes(directory) + filled_bytes >= SPARE_FREE_SEGMENTS * segment_bytes


def remove_spares(disk: Disk, directory: str) -> None:
    """Remove unfinished segments, and if the disk is nearly full, also finished ones that are not used yet.
    Call it at startup, before anything else uses the log. The first segment stays: without any, the log would
    count as lost."""
    remove_leftovers(disk, directory)
    for generation in reversed(list_segments(disk, directory)[1:]):
        path = segment_path(directory, generation)
        file = disk.open(path)
        try:
            size = file.size()
            if has_room_for_spare(disk, directory, size) or not _is_blank(file, size):
                return
        finally:
            file.close()
        disk.unlink(path)


def _is_blank(file: File, size: int) -> bool:
    """Whether there are only zeros. All are read: a damaged beginning must not make a segment look unused."""
    pieces = (file.read_at(_PIECE_BYTES, offset) for offset in range(0, size, _PIECE_BYTES))
    return all(piece.count(0) == len(piece) for piece in pieces)


def remove_segments(disk: Disk, directory: str, through: int) -> int:
    """Remove all segments up to the generation `through`, and copies of their torn ends. Return how many
    segments there were.

    Until the directory is synced, a power cut may bring back any of the files, in any order. So the caller
    must have made sure that none of them is needed.
    """
    count = 0
    matches = [_NAME_OR_COPY.fullmatch(name) for name in disk.listdir(directory)]
    found = sorted((int(match[1], 16), match[0], match[2]) for match in matches if match)
    for generation, name, copy_suffix in found:
        if generation <= through:
            disk.unlink(f"{directory}/{name}")
            count += not copy_suffix
    if count:
        disk.sync_directory(directory)
    return count


def torn_copy_path(disk: Disk, segment: str) -> str:
    """Return the path for the next copy of a torn end of `segment`."""
    for number in range(1, TORN_COPIES_MAX):
        path = f"{segment}.torn-{number}"
        if not disk.exists(path):
            return path
    return f"{segment}.torn-{TORN_COPIES_MAX}"


class SegmentAllocator:
    """Preallocates one segment. For one thread at a time, the log's writer. Every method may raise
    OSError."""

    def __init__(self, disk: Disk, directory: str, generation: int, segment_bytes: int) -> None:
        self.path = segment_path(directory, generation)
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._file: File | None = None
        self.filled_bytes = 0
        self._is_named = False

    @property
    def is_ready(self) -> bool:
        return self._is_named

    def step(self, bytes_max: int, *, writes_zeros: bool = True) -> bool:
        """Fill up to `bytes_max` more bytes and sync them. Return whether the segment is ready.

        Without `writes_zeros`, allocate all the rest instead, if the file system can.
        """
        if self._is_named:
            return True
        temporary = self.path + _TEMPORARY_SUFFIX
        if self._file is None:
            self._file = self._disk.open(temporary, create=True)
            self._file.truncate(0)
        if not writes_zeros and self._file.allocate(self._segment_bytes):
            self.filled_bytes = self._segment_bytes
        end = min(self.filled_bytes + bytes_max, self._segment_bytes)
        while self.filled_bytes < end:
            length = min(_ZEROS_BYTES, end - self.filled_bytes)
            self._file.write_at(bytes(length), self.filled_bytes)
            self.filled_bytes += length
        self._file.sync_data()
        if self.filled_bytes >= self._segment_bytes:
            self._disk.rename(temporary, self.path)
            self._disk.sync_directory(self._directory)
            self._is_named = True
        return self._is_named

    def finish(self, piece_bytes: int, *, writes_zeros: bool = True) -> File:
        """Fill the rest and return the file, which the caller must close."""
        while not self.step(piece_bytes, writes_zeros=writes_zeros):
            pass
        file, self._file = self._file, None
        if file is None:
            raise AssertionError("a segment is taken once")
        return file

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
