"""Says before a restore what space it needs, if the disk or the quota may not have that.

It refuses nothing: tables are compressed, and so are some file systems. A restore that runs out of space
fails, and leaves nothing behind.
"""

from __future__ import annotations

import math
import os
from typing import BinaryIO, Final

from kvstore.snapshots.formats import open_reader
from kvstore.snapshots.progress import OnProgress, no_progress
from kvstore.storage.usage import Footprint
from kvstore.tasks.space import SpaceLimits
from quorumlog_server.files.disk_reserve import free_bytes

STATE_BYTES_PER_FILE_BYTE_MAX: Final = 4
"""A snapshot of etcd has a key and its value once. A state has the value twice, and the key three times."""


def space_warnings(
    file: BinaryIO,
    data_dir: str,
    limits: SpaceLimits,
    *,
    copies: int = 1,
    skip_hash_check: bool = False,
    on_progress: OnProgress = no_progress,
) -> list[str]:
    """Return what may be too small for restoring `file` into `data_dir`, which need not exist yet.

    `copies`: how many members are restored to that disk. Unless there is plenty of space, this reads the
    whole file, and rewinds it. Raises SnapshotUnusable, OSError.
    """
    size_bytes = os.fstat(file.fileno()).st_size
    disk_bytes = free_bytes(_nearest_existing(data_dir))
    fitting_bytes = (disk_bytes - limits.reserve_bytes) / copies
    quota_bytes = limits.quota_bytes or math.inf
    if STATE_BYTES_PER_FILE_BYTE_MAX * size_bytes < min(fitting_bytes, quota_bytes):
        return []
    with open_reader(file, size_bytes, skip_hash_check=skip_hash_check, on_progress=on_progress) as reader:
        reader.header.check_state_format()
        footprint = Footprint(reader.header.restored_format)
        for records in reader.chunks():
            on_progress("measuring", reader.fraction_read)
            for record, value in records:
                footprint.add(record, value)
    file.seek(0)
    needed_bytes = footprint.file_bytes + footprint.table_bytes
    needs = f"the restored state needs up to {_megabytes(needed_bytes)}"
    if footprint.file_bytes:
        needs += f", and at least {_megabytes(footprint.file_bytes)}"
    warnings = []
    if needed_bytes > fitting_bytes:
        each = f" for each of {copies} members" if copies > 1 else ""
        disk = f"The disk has {_megabytes(disk_bytes)} free"
        if limits.reserve_bytes:
            disk += f", of which {_megabytes(limits.reserve_bytes)} must stay free for writes to be accepted"
        warnings.append(f"{needs}{each}. {disk}")
    if needed_bytes >= quota_bytes:
        quota = _megabytes(limits.quota_bytes)
        warnings.append(f"{needs}. Writes are refused from {quota} on: raise --quota-backend-bytes")
    return warnings


def _nearest_existing(path: str) -> str:
    path = os.path.abspath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _megabytes(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
