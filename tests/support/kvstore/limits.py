"""Lowers the limits inside the store, so that small data takes the code paths for large data.

No limit may ever influence an answer, a hash or a record.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from kvstore import slices, store
from kvstore.mvcc import compaction, deletes, hashing, history, predecessors, ranges, scans, stubs, txn, view
from kvstore.snapshots import chunks, source
from kvstore.storage import collector, deletion_backlog, sweeper, value_files

KIB, MIB = 1024, 1024 * 1024

Limits = list[tuple[tuple[Any, ...], str, tuple[float, ...]]]
"""Constants of modules, and the values to draw from. All modules that import a constant by name are
listed."""

OF_A_HISTORY: Limits = [
    ((deletes,), "LARGE_DELETE_KEYS", (1, 1, 2, 4, 8)),  # all members must have the same
    ((deletes,), "SEARCHED_BYTES_MAX", (1, 400, MIB)),
    ((ranges,), "SORT_RUN", (1, 2, 3, 2048)),
    ((chunks,), "KEY_IN_POSITION_BYTES_MAX", (1, 2, 3, 18, 64 * KIB)),
    ((deletion_backlog,), "BACKLOG_RECORDS_MAX", (1, 5, 20_000)),
    ((deletion_backlog,), "HISTORY_BACKLOG_RECORDS_MAX", (1, 10, 50_000)),
    ((sweeper,), "RECLAIM_BYTES_MIN", (1, 1000, 16 * MIB)),
    ((stubs,), "LARGE_BYTES_MIN", (32, 33, 300)),
    ((value_files,), "FILE_BYTES", (1000, 32 * MIB)),
    ((value_files,), "READ_FILES_MAX", (1, 64)),
    ((collector,), "GARBAGE_BYTES_MIN", (0, 1000)),
    ((collector,), "SMALL_FILES_MAX", (1, 8)),
]
OF_A_MOMENT: Limits = [
    ((scans, deletes, hashing, history, view, collector, slices), "SLICE_BYTES", (1, 300, 1000, 128 * KIB)),
    ((history, ranges), "COUNT_CHUNK", (1, 2, 3, 1024)),
    ((scans, view), "SLICE_RECORDS", (1, 2, 3, 512)),
    ((view,), "SEEK_BATCH_MIN", (1, 2, 16)),
    ((view,), "SLOW_STEP_S", (0, 1)),
    ((view,), "SKIPPED_PER_SLICE_MAX", (1, 2, 256)),
    ((history,), "VERSIONS_CHUNK", (1, 2, 3, 256)),
    ((history,), "VERSIONS_WALKED_MAX", (1, 2, 3, 16)),
    ((deletes,), "SLICE_KEYS_MAX", (1, 2, 3, 5)),
    ((deletes,), "SLICE_BYTES_MAX", (1, 200, 256 * KIB)),
    ((compaction,), "SLICE_EVENTS_MAX", (1, 2, 3, 7)),
    ((compaction,), "SLICE_BYTES_MAX", (1, 200, 256 * KIB)),
    ((predecessors,), "SCAN_SHARE_MIN", (0, 0, 1 / 8, 2)),
    ((predecessors,), "SCAN_SLICE_BYTES", (200, 1000, 128 * KIB)),
    ((predecessors,), "PAIRS_BYTES_MAX", (100, 32 * MIB)),
    ((predecessors,), "GROUP_BYTES_MAX", (100, MIB, MIB)),
    ((deletes,), "SCANNED_EVENTS_MAX", (0, 1, 3, 4096)),
    ((txn,), "PUTS_AT_ONCE", (1, 2, 64)),
    ((store,), "GROUP_BYTES_MAX", (1, 200, 16 * MIB)),
    ((store,), "RANGE_TOMBSTONES_MAX", (1, 2, 3, 64)),
    ((source,), "SNAPSHOT_CHUNK_BYTES", (1, 300, 1000, 256 * KIB)),
    ((chunks,), "WHOLE_BYTES_MAX", (50, 400, 64 * MIB)),
    ((chunks,), "PART_BYTES", (1, 20, 4 * MIB)),
]
"""These may change at any time."""


def draw(limits: Limits, random: Random) -> None:
    for modules, name, values in limits:
        value = random.choice(values)
        for module in modules:
            setattr(module, name, value)


@contextmanager
def limits_restored() -> Iterator[None]:
    places = [(module, name) for modules, name, _ in OF_A_HISTORY + OF_A_MOMENT for module in modules]
    before = [getattr(module, name) for module, name in places]
    try:
        yield
    finally:
        for (module, name), value in zip(places, before, strict=True):
            setattr(module, name, value)
