"""Naming, preallocation and removal of the log's segment files.

A segment is named after its generation, a number that starts at 1, increases with each segment and is never
reused. `<generation>.segment.new` is being preallocated, and `<generation>.segment.torn-<n>` is a copy of a
torn tail that recovery truncated. Neither is part of the log.

A segment is zero-filled before use, so that syncs on the hot path need not write the file size or block list.
Filling 64 MiB at once would stall the writer, and on ext4 also the syncs of other files. So the segment is
filled under a temporary name, in synced chunks, while the writer is idle. It is renamed only when complete.

Zero-filling doubles the write volume, which pays off only for small batches. After a segment of large
batches, the next segment is allocated with fallocate instead, and still reads as zeros.

On a nearly full disk no segment is preallocated, and an unused one is removed at startup, which needs the
space.

Dropped segments are deleted, not recycled. Recycling would help only if the old bytes stayed, since zeroing
them costs as much as a new file. But a torn write would then be indistinguishable from old content, unless
that happened to contain a whole frame, and recovery could not save or truncate exactly the torn bytes.
"""

import re

from raft.storage.disk import Disk, File

_NAME = re.compile(r"([0-9a-f]{16})\.segment")
_NAME_OR_COPY = re.compile(r"([0-9a-f]{16})\.segment(\.torn-[0-9]+)?")
_TEMPORARY_SUFFIX = ".new"
_PIECE_BYTES = 1024 * 1024
_ZEROS_BYTES = 64 * 1024
"""The size of each write of zeros. Linux may cache it as one folio, and walks all of a folio's blocks on each
later write and sync, so a larger size would cost every append more CPU time."""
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
    """Remove abandoned, partly preallocated segments."""
    for name in disk.listdir(directory):
        if name.endswith(_TEMPORARY_SUFFIX):
            disk.unlink(f"{directory}/{name}")


def can_preallocate(disk: Disk, directory: str, segment_bytes: int, filled_bytes: int = 0) -> bool:
    """Whether there is enough free space to preallocate a segment, of which `filled_bytes` exist."""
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
            if can_preallocate(disk, directory, size) or not _is_blank(file, size):
                return
        finally:
            file.close()
        disk.unlink(path)


def _is_blank(file: File, size: int) -> bool:
    """Whether the file is all zeros. Reads all of it, since a corrupt start must not make it look unused."""
    pieces = (file.read_at(_PIECE_BYTES, offset) for offset in range(0, size, _PIECE_BYTES))
    return all(piece.count(0) == len(piece) for piece in pieces)


def remove_segments(disk: Disk, directory: str, dropped_through: int) -> int:
    """Remove the segments up to `dropped_through`, and copies of their torn tails. Return the segment count.

    Until the directory is synced, a power cut may resurrect any of the files, in any order. So the caller
    must have made sure that none of them is needed.
    """
    count = 0
    matches = [_NAME_OR_COPY.fullmatch(name) for name in disk.listdir(directory)]
    files = sorted((int(match[1], 16), match[0], match[2]) for match in matches if match)
    for generation, name, copy_suffix in files:
        if generation <= dropped_through:
            disk.unlink(f"{directory}/{name}")
            count += not copy_suffix
    if count:
        disk.sync_directory(directory)
    return count


def torn_copy_path(disk: Disk, segment: str) -> str:
    """Return the path for the next copy of a torn tail of `segment`."""
    for number in range(1, TORN_COPIES_MAX):
        path = f"{segment}.torn-{number}"
        if not disk.exists(path):
            return path
    return f"{segment}.torn-{TORN_COPIES_MAX}"


class SegmentAllocator:
    """Preallocates one segment for the log writer. Not thread-safe. Every method may raise OSError."""

    def __init__(self, disk: Disk, directory: str, generation: int, segment_bytes: int) -> None:
        self.path = segment_path(directory, generation)
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._file: File | None = None
        self.filled_bytes = 0
        self._is_complete = False

    @property
    def is_ready(self) -> bool:
        return self._is_complete

    def step(self, bytes_max: int, *, writes_zeros: bool = True) -> bool:
        """Fill up to `bytes_max` more bytes and sync them. Return whether the segment is ready.

        Without `writes_zeros`, allocate all the rest instead, if the file system can.
        """
        if self._is_complete:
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
            self._is_complete = True
        return self._is_complete

    def finish(self, piece_bytes: int, *, writes_zeros: bool = True) -> File:
        """Fill the rest and return the file, which the caller must close."""
        while not self.step(piece_bytes, writes_zeros=writes_zeros):
            pass
        file, self._file = self._file, None
        if file is None:
            raise AssertionError("the segment was already handed over")
        return file

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
