"""An ordered in-memory index of the live keys in a state, and a small value cache.

LevelDB keeps a deleted key as a marker, and an overwritten one with all its versions, until it happens to
compact their table. A scan must skip all of them, so without an index, a lock or a queue would get slower
with each use. Counting keys, or fetching the previous version's header for a put, would also read values.

The index has the `c` records and those of leases (`keys.INDEXED`), each with its *head*: the first 32 bytes
of its value, which for a key are its header. An entry takes about 45 bytes besides the key. If the value is
in a value file, 24 more bytes hold its pointer, so that it can be prefetched and read without LevelDB.

The index is in one of three states:

    loading       in the background after a start or a snapshot (`load_batch`), while also recording writes
    complete      it matches LevelDB and serves reads
    overflowed    it exceeded `index_limit_bytes`, and is dropped until the next start

Until it is complete, reads fall back to LevelDB, with the same results (but see exact_ranges.py). The cache
holds up to 4,096 recently used records of at most 2 KiB each, and is cleared when it fills up.

A wrong entry would make the members' states diverge. So any code that changes an indexed record in LevelDB
must call `record_write`. The storage engine reports the stubs that it writes separately. Changes that are
still in a delayed batch are not reflected here.
"""

import logging
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from kvstore import accelerated
from kvstore.mvcc.stubs import is_stub
from kvstore.mvcc.view import KnownKeys, SnapshotView
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES

logger = logging.getLogger(__name__)

INDEX_BYTES_MAX: Final = 1024 * 1024 * 1024
"""Enough for ten million keys of 60 bytes. With the default retentions, a coordinator has up to 7.4 million
at 20 transactions a second (ADR 0049)."""
SMALL_INDEX_BYTES: Final = 512 * 1024 * 1024
"""Lower bound on the index size limit, regardless of available memory."""
MEMORY_SHARE: Final = 3
"""The divisor of available memory that gives the size limit. Allocator overhead adds 25% and a
member under load may need 1.2 GiB for caches and buffers. The total fits in the 2 GiB of
deploy/kubernetes.yaml."""


def known_keys(*, is_empty: bool) -> KnownKeys | None:
    """Create the index for a state; None without compiled code. An empty state needs no loading."""
    if accelerated.key_index is None:
        return None
    limit_bytes = index_limit_bytes()
    known: KnownKeys = accelerated.key_index.KnownKeys(limit_bytes, partial(_log_overflow, limit_bytes))
    if is_empty:
        known.finish_loading()
    return known


def index_limit_bytes() -> int:
    return min(max(memory_limit_bytes() // MEMORY_SHARE, SMALL_INDEX_BYTES), INDEX_BYTES_MAX)


def load_batch(known: KnownKeys, view: SnapshotView, start: bytes, stop: bytes) -> bytes:
    """Add the first few records in [start, stop) to the index, and return where to continue. `view` must show
    what LevelDB holds right now."""
    work_bytes = 0
    for record, payload in view.keeping_stubs().items(start, stop):
        add = known.add_stub if is_stub(record, payload) else known.add
        add(record, payload)
        work_bytes += len(payload) + RECORD_COST_BYTES
        if work_bytes >= SLICE_BYTES:
            return record + b"\x00"
    return stop


def _log_overflow(limit_bytes: int) -> None:
    logger.warning(
        "the key index exceeded %d MiB and was dropped. Results are unaffected, but counts, locks and "
        "puts will be slower until this member is restarted with fewer keys",
        limit_bytes >> 20,
    )


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of a container or service (a cgroup) if that is lower."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    cgroups = root / "sys/fs/cgroup"
    files = [cgroups / "memory/memory.limit_in_bytes"]  # cgroup v1, as seen from a container
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(errors="replace").splitlines():
            if line.startswith("0::/"):
                cgroup = Path(line.removeprefix("0::/"))
                files += [cgroups / group / "memory.max" for group in (cgroup, *cgroup.parents)]
    for file in files:
        with suppress(OSError, ValueError):  # the file is missing, or contains "max"
            limits.append(int(file.read_bytes()))
    return min(limits)
