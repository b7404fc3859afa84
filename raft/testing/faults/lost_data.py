"""Disks that lose synced data: while a node is down, the tail of its log vanishes, or a bit of its last
record flips. The high-water file stays intact, since losing it is a different fault
(raft/storage/recovery.py).

Raft survives this at one member at a time, and at the same member again once it has recovered (as in the
fault atlas of TigerBeetle's simulator): every committed entry is then durable on a quorum without that
member. The checkers therefore keep crediting the member with the entries that it had acknowledged, but not
with any that it receives before it recovers.

Data is not lost if the membership changes: a cluster that shrinks to two, one of them recovering, would be
stuck forever. A node also never loses data that it needs in order to start: a whole file, or the record of
the log's first index.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from raft.core.errors import StorageError
from raft.storage.high_water import HIGH_WATER_NAME, HighWater, Mark
from raft.storage.memory_disk import MemoryDisk
from raft.storage.record import Identity
from raft.storage.recovery import LogScan, check_complete, close_files, scan_log
from raft.storage.segment import list_segments, segment_path

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode

LOST_BATCH_COUNTS = (0, 0, 1, 3, 10)
"""The number of batches to drop, counted back from the high-water mark. 0 flips a bit in the marked batch."""


def maybe_lose_data(node: SimNode, directory: str, identity: Identity) -> None:
    """With some probability, truncate or corrupt the log's tail at a node that is about to start."""
    world, random = node.world, node.random
    share = world.profile.lose_data
    if not share or world.faults_stopped or random.random() >= share:
        return
    if node.disk.has_unsynced() or not world.profile.membership.is_fixed:
        return
    # Without a high-water file the first start has not finished.
    is_used = node.disk.exists(f"{directory}/{HIGH_WATER_NAME}")
    if not is_used or not world.cluster.may_lose_data(node.node_id):
        return
    if _damage(node.disk, directory, identity, random.choice(LOST_BATCH_COUNTS)):
        world.counts["data_lost"] += 1
        world.note(node.node_id, "has lost the end of its log")
        world.cluster.data_lost(node.node_id)


def _damage(disk: MemoryDisk, directory: str, identity: Identity, batches: int) -> bool:
    """Remove the last batches. Return False, with nothing changed, if the node could not start afterwards."""
    high_water = HighWater.open(disk, directory)
    high_water.close()
    mark = high_water.mark
    if mark.batch <= batches:
        return False
    paths = [segment_path(directory, generation) for generation in list_segments(disk, directory)]
    originals = {path: disk.content(path) for path in paths}
    with contextlib.suppress(StorageError):
        if _destroy_tail(disk, directory, identity, batches, mark, high_water.path):
            return True
    for path in paths:
        disk.replace_content(path, originals[path])
    return False


def _destroy_tail(
    disk: MemoryDisk, directory: str, identity: Identity, batches: int, mark: Mark, high_water_path: str
) -> bool:
    """Return whether a start will find a loss. Raises StorageError if the log would refuse to open."""
    scan = _scan(disk, directory, identity)
    while scan.batch > mark.batch - batches:
        _overwrite(disk, directory, scan, scan.batch_start, bytes(scan.end_offset - scan.batch_start))
        scan = _scan(disk, directory, identity)
    if not batches and scan.batch == mark.batch:
        path = segment_path(directory, scan.end_generation)
        _overwrite(
            disk,
            directory,
            scan,
            scan.end_offset - 1,
            bytes([disk.content(path)[scan.end_offset - 1] ^ 0x10]),
        )
        scan = _scan(disk, directory, identity)
    return bool(check_complete(scan, mark, directory, high_water_path))


def _scan(disk: MemoryDisk, directory: str, identity: Identity) -> LogScan:
    scan = scan_log(disk, directory, identity)
    close_files(scan)
    return scan


def _overwrite(disk: MemoryDisk, directory: str, scan: LogScan, offset: int, data: bytes) -> None:
    path = segment_path(directory, scan.end_generation)
    content = disk.content(path)
    disk.replace_content(path, content[:offset] + data + content[offset + len(data) :])
