"""Measures and estimates the disk usage of a state, with and without its garbage.

*Garbage* is data that background work will free without a further command: compacted history that has not
been removed yet, and removed records that still occupy tables or value files. The garbage in value files is
known exactly. Tables are compressed, so their garbage is known only once they have been rewritten.
"""

import zlib
from typing import Final, NamedTuple

from kvstore.mvcc import stubs
from kvstore.mvcc.keys import EVENT, FORMAT_WITH_VALUE_FILES, HEADER_BYTES
from kvstore.mvcc.view import SnapshotView
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced

RECORD_OVERHEAD_BYTES: Final = 16
"""Per-record table overhead: lengths, a sequence number, and a share of the index and filter."""

SAMPLE_INTERVAL: Final = 16
SAMPLE_BYTES_MAX: Final = 64 * 1024
"""The compression ratio is sampled from one in `SAMPLE_INTERVAL` large records, using at most this much."""


class Usage(NamedTuple):
    """A state's disk usage at one point in time."""

    size_bytes: int = 0
    """Tables, value files and unflushed writes. Files that are about to be removed do not count."""
    garbage_bytes: int = 0
    """The garbage in the value files."""
    pending_bytes: int = 0
    """A high estimate of the additional space that the next flush, sweep and LevelDB compaction may free."""
    can_free_space: bool = False
    """Whether garbage is being collected, or would be collected if the disk were full."""
    table_bytes: int = 0
    """The part of `size_bytes` that is in tables."""
    unscanned_bytes: int = 0
    """After startup, the size of the value files whose garbage is not known yet."""
    compacted_bytes: int = 0
    """A low estimate of the part of `pending_bytes` that is compacted history in the tables."""
    merge_bytes: int = 0
    """The free space that the next flush and LevelDB compaction may need."""

    @property
    def in_use_bytes(self) -> int:
        """The size without known garbage: etcd's `dbSizeInUse`."""
        return max(self.size_bytes - self.garbage_bytes, 0)


class Footprint:
    """Computes the size of a state in one format before it is written, for a restore or a format upgrade.

    Format 2 compresses large values, and format 5 does not. An upgrade rewrites nothing, but a member that
    later gets a snapshot as records, or is restored, writes all large values to value files. Their size is
    known exactly. The size of the tables depends on how well the other records compress.
    """

    def __init__(self, state_format: int) -> None:
        self._has_value_files = state_format >= FORMAT_WITH_VALUE_FILES
        self.file_bytes = 0
        self.table_bytes = 0
        """Table size before compression."""

    def add(self, record: bytes, value: bytes) -> bool:
        """Count a whole record. Return whether its value goes to a file."""
        self.table_bytes += len(record) + len(value) + RECORD_OVERHEAD_BYTES
        if len(value) < stubs.LARGE_BYTES_MIN or not self._has_value_files:
            return False
        stored_bytes = len(value) - stubs.header_offset(record, value)
        if stored_bytes < stubs.LARGE_BYTES_MIN or not record.startswith(stubs.FAMILIES):
            return False
        self.table_bytes += HEADER_BYTES + stubs.POINTER_BYTES - stored_bytes
        if record.startswith(EVENT):  # a key's latest version shares the copy of its event
            self.file_bytes += stored_bytes
        return True


class Estimate(NamedTuple):
    """The space that a state of format 2 takes, now and once it is rewritten in format 5."""

    size_bytes: int
    upgraded_bytes: int
    file_bytes: int
    """The part of `upgraded_bytes` that is in value files."""


def estimate_upgrade(view: SnapshotView, size_bytes: int) -> Sliced[Estimate]:
    """Estimate the size in format 5 of a state that now uses `size_bytes`. The result errs on the high side,
    since zlib compresses better than LevelDB."""
    footprint = Footprint(FORMAT_WITH_VALUE_FILES)
    large_count = large_bytes = sampled_bytes = compressed_bytes = work_bytes = 0
    for record, value in view.items(b"", b"\xff"):
        if footprint.add(record, value):
            if large_count % SAMPLE_INTERVAL == 0:
                sample = value[:SAMPLE_BYTES_MAX]
                sampled_bytes += len(sample)
                compressed_bytes += len(zlib.compress(sample, 1))
            large_count += 1
            large_bytes += len(value)
        work_bytes += RECORD_COST_BYTES + len(value)
        if work_bytes >= SLICE_BYTES:
            work_bytes = 0
            yield
    other_bytes = size_bytes - large_bytes * compressed_bytes // max(sampled_bytes, 1)
    table_bytes = min(footprint.table_bytes, max(other_bytes, 0))
    return Estimate(size_bytes, footprint.file_bytes + table_bytes, footprint.file_bytes)
