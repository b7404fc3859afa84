"""The high-water file, which records separately from the log how much of the log was durable.

A log alone cannot reveal that its tail was lost: a flipped bit in the last batch looks like a torn write. So
this file stores the *mark*: the number of a batch known to be synced, with the term and vote. It is written
immediately when the term or vote changes, because a forgotten vote could be cast twice. For entries it is
updated later, on a timer, so corruption in batches since the last tick is treated as a torn write. An entry
is lost only if such corruption coincides with the loss of a second copy.

A log that ends below the mark has lost durable data. The member is then *recovering* until it has regained
everything it ever acknowledged. This flag is stored in the same slot as the mark, so one write makes both
durable. A member whose high-water file was removed cannot start.

The file has two checksummed slots on separate pages. They are written alternately, so one is always intact,
and the higher sequence number wins. A version 1 slot has no `lost_batch`, and means not recovering.
"""

import struct
from typing import NamedTuple
from zlib import crc32

from raft.core.types import NodeId, Term
from raft.storage.disk import Disk, File
from raft.storage.errors import CorruptIdentity, FormatTooNew, LostDurableData
from raft.storage.segment import list_segments

HIGH_WATER_NAME = "high-water"
SLOT_BYTES = 4096
_MAGIC = b"QLhw"
_FORMAT_VERSION = 2
_SLOT = struct.Struct("<4sIQQQQ")
_LOST_BATCH = struct.Struct("<Q")
"""Follows the crc, and has a crc of its own."""
_CRC = struct.Struct("<I")


class Mark(NamedTuple):
    """A batch number, term and vote that are known to be durable."""

    batch: int = 0
    term: Term = 0
    voted_for: NodeId = 0
    lost_batch: int = 0
    """While this member is recovering from data loss, the last batch that had been durable. Otherwise 0."""

    @property
    def is_recovering(self) -> bool:
        return self.lost_batch > 0


class HighWater:
    """The open high-water file. Not thread-safe."""

    def __init__(self, file: File, path: str, mark: Mark, sequence: int) -> None:
        self._file = file
        self.path = path
        self._mark = mark
        self._sequence = sequence

    @property
    def mark(self) -> Mark:
        return self._mark

    @classmethod
    def create(cls, disk: Disk, directory: str) -> HighWater:
        """Create the file with an empty mark, and make it and its name durable. Raises OSError."""
        path = f"{directory}/{HIGH_WATER_NAME}"
        temporary = f"{path}.new"
        file = disk.open(temporary, create=True)
        try:
            file.truncate(0)
            file.write_at(encode_slot(0, Mark()) + bytes(SLOT_BYTES), 0)
            file.sync_data()
            disk.rename(temporary, path)
            disk.sync_directory(directory)
        except BaseException:
            file.close()
            raise
        return cls(file, path, Mark(), 0)

    @classmethod
    def open(cls, disk: Disk, directory: str) -> HighWater:
        """Read the file. Raises FileNotFoundError, CorruptIdentity if both slots are bad, OSError."""
        path = f"{directory}/{HIGH_WATER_NAME}"
        file = disk.open(path)
        try:
            content = file.read_at(2 * SLOT_BYTES, 0)
            slots = [_decode_slot(content[:SLOT_BYTES], path), _decode_slot(content[SLOT_BYTES:], path)]
            valid_slots = [slot for slot in slots if slot is not None]
            if not valid_slots:
                raise CorruptIdentity(
                    path, "both slots are unreadable: it is unknown how much of the log was durable"
                )
        except BaseException:
            file.close()
            raise
        sequence, mark = max(valid_slots)
        return cls(file, path, mark, sequence)

    def write(self, mark: Mark) -> None:
        """Make `mark` durable. Raises OSError, after which the object must not be used."""
        sequence = self._sequence + 1
        self._file.write_at(encode_slot(sequence, mark), sequence % 2 * SLOT_BYTES)
        self._file.sync_data()
        self._sequence = sequence
        self._mark = mark

    def close(self) -> None:
        self._file.close()


def open_high_water(disk: Disk, directory: str) -> HighWater:
    """Open the high-water file of the log in `directory`, or create it if the log is new.

    Raises what `find_high_water` raises.
    """
    existing = find_high_water(disk, directory)
    if existing is not None:
        return existing
    # Sync even if the directory existed: an earlier process may have crashed just before this point.
    disk.sync_directory(directory.rpartition("/")[0] or "/")
    return HighWater.create(disk, directory)


def find_high_water(disk: Disk, directory: str) -> HighWater | None:
    """Open the high-water file, or return None if the log is new. Modifies nothing.

    Raises LostDurableData if there are segments without it, and whatever HighWater.open raises.
    """
    try:
        return HighWater.open(disk, directory)
    except FileNotFoundError:
        pass
    # The high-water file is made durable before any segment is created. So it must have been deleted, and
    # what this member acknowledged is now unknown.
    if list_segments(disk, directory):
        path = f"{directory}/{HIGH_WATER_NAME}"
        raise LostDurableData((path,), "the file is gone, although the log has segments")
    return None


def encode_slot(sequence: int, mark: Mark) -> bytes:
    """Return the bytes of a slot, padded with zeros to a page."""
    body = _SLOT.pack(_MAGIC, _FORMAT_VERSION, sequence, mark.batch, mark.term, mark.voted_for)
    body += _CRC.pack(crc32(body)) + _LOST_BATCH.pack(mark.lost_batch)
    body += _CRC.pack(crc32(body))
    return body.ljust(SLOT_BYTES, b"\0")


def _decode_slot(page: bytes, path: str) -> tuple[int, Mark] | None:
    end = _SLOT.size + _CRC.size
    if len(page) < end or _CRC.unpack_from(page, _SLOT.size)[0] != crc32(page[: _SLOT.size]):
        return None
    magic, version, sequence, batch, term, voted_for = _SLOT.unpack_from(page)
    if magic != _MAGIC:
        return None
    if version > _FORMAT_VERSION:
        raise FormatTooNew(path, version, _FORMAT_VERSION)
    if version < _FORMAT_VERSION:
        return sequence, Mark(batch, term, voted_for)
    last = end + _LOST_BATCH.size
    if len(page) < last + _CRC.size or _CRC.unpack_from(page, last)[0] != crc32(page[:last]):
        return None
    return sequence, Mark(batch, term, voted_for, *_LOST_BATCH.unpack_from(page, end))
