"""Helpers for the tests of storage: small logs, and functions that read a whole log."""

import copy
import random
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from raft.core.errors import Compacted, StorageError
from raft.core.membership_codec import encode_membership
from raft.core.ready import StorageAppend, StorageAppendDone
from raft.core.types import Entry, EntryKind, HardState, Membership, SnapshotMeta
from raft.storage import recovery
from raft.storage.disk import Disk
from raft.storage.log_store import LogOptions, LogStore
from raft.storage.memory_disk import MemoryDisk, _Directory, _Inode
from raft.storage.record import Identity

IDENTITY = Identity(cluster_id=0xC1, node_id=0xA1, incarnation=0x1234_5678_9ABC_DEF0)
DIRECTORY = "/log"
UNKNOWN = Membership()
SMALL = LogOptions(segment_bytes=1024, record_bytes_target=200, prepare_bytes=300)
"""So small that rotation and several records per block happen early."""


class Image(NamedTuple):
    """The content of a log."""

    entries: tuple[Entry, ...]
    hard_state: HardState
    first_index: int = 1
    previous_term: int = 0
    memberships: tuple[tuple[int, Membership], ...] = ()


def voters(*ids: int) -> Membership:
    return Membership(frozenset(ids))


def change(index: int, term: int, membership: Membership) -> Entry:
    """A MEMBERSHIP entry."""
    return Entry(index, term, EntryKind.MEMBERSHIP, encode_membership(membership))


def make_entries(first: int, count: int, term: int = 1, size: int = 10) -> list[Entry]:
    return [
        Entry(i, term, EntryKind.COMMAND, f"{term}.{i}.".encode().ljust(size, b"x"))
        for i in range(first, first + count)
    ]


def make_append(
    entries: Sequence[Entry] = (),
    hard_state: HardState | None = None,
    *,
    must_sync: bool = True,
    snapshot: tuple[int, int] | None = None,
    membership: Membership = UNKNOWN,
) -> StorageAppend:
    """`snapshot` is (index, term), and `membership` the configuration of the snapshot."""
    last = entries[-1] if entries else None
    done = StorageAppendDone(last.term if last else 0, last.index if last else 0, last.term if last else 0)
    meta = SnapshotMeta(*snapshot, membership) if snapshot else None
    return StorageAppend(entries, hard_state, must_sync, (), done, meta)


def open_log(
    disk: Disk, options: LogOptions = SMALL, identity: Identity = IDENTITY, directory: str = DIRECTORY
) -> LogStore:
    return recovery.open_log(disk, directory, identity, options)


def write(log: LogStore, *appends: StorageAppend) -> None:
    log.write(appends)
    for append in appends:
        log.publish(append)


def compact(log: LogStore, index: int) -> int:
    first_index = log.compact(index)
    log.publish_compaction()
    return first_index


def image(log: LogStore) -> Image:
    """Read the whole log, both entry by entry and at once. The results must be equal."""
    first, last = log.first_index, log.last_index
    whole = tuple(log.entries(first, last + 1, 1 << 30))
    singly = tuple(log.entries(i, i + 1, 1)[0] for i in range(first, last + 1))
    assert whole == singly and len(whole) == last + 1 - first
    terms = [log.term(i) for i in range(first - 1, last + 1)]
    assert terms[1:] == [entry.term for entry in whole]
    for below in (lambda: log.term(first - 2), lambda: log.entries(first - 1, last + 1, 1)):
        with pytest.raises(Compacted):
            below()
    return Image(whole, log.hard_state, first, terms[0], tuple(log.memberships()))


def files(disk: MemoryDisk, directory: str = DIRECTORY) -> dict[str, bytes]:
    return {name: disk.content(f"{directory}/{name}") for name in disk.listdir(directory)}


def segment_names(disk: MemoryDisk) -> list[str]:
    return [name for name in disk.listdir(DIRECTORY) if name.endswith(".segment")]


def clone(disk: MemoryDisk) -> MemoryDisk:
    """Like copy.deepcopy, but much faster: tests damage thousands of copies."""
    made = copy.copy(disk)
    made._faults = copy.deepcopy(disk._faults)
    made._root = _clone_node(disk._root, {})
    return made


def _clone_node(node, clones):
    """`clones` has the copies by the id of their original: a file can be in both images of its directory."""
    if id(node) in clones:
        return clones[id(node)]
    if isinstance(node, _Inode):
        made = clones[id(node)] = _Inode(node.volatile[:], node.durable[:], node.pending[:], node.path)
        return made
    made = clones[id(node)] = _Directory()
    made.volatile = {name: _clone_node(each, clones) for name, each in node.volatile.items()}
    made.durable = {name: _clone_node(each, clones) for name, each in node.durable.items()}
    made.pending = [(old, new, each and _clone_node(each, clones)) for old, new, each in node.pending]
    return made


def build_small_log() -> tuple[MemoryDisk, list[Image], list[tuple[int, int, int]]]:
    """Build a log with everything in it: a vote, several records a batch, an overwrite within a batch and by
    a later one, a higher term, two segments and a spare. The high-water file is exact for term and vote only.

    Returns the disk, the image after each batch (the first is before any), and where each batch
    stands: (generation, start, end).
    """
    disk = MemoryDisk()
    log = open_log(disk)
    images = [image(log)]
    places = []
    batches = [
        [make_append(make_entries(1, 3), HardState(1, 0xA1, 0))],
        [make_append(make_entries(4, 2)), make_append(make_entries(6, 2, size=90))],
        [make_append(make_entries(8, 2)), make_append(make_entries(8, 1, term=2), HardState(2, 0, 5))],
        [make_append((), HardState(3, 0xB2, 6))],
        [make_append(make_entries(7, 3, term=3, size=40))],
        [make_append(make_entries(10, 1, term=3)), make_append((), HardState(3, 0xB2, 9), must_sync=False)],
        [make_append(make_entries(11, 3, term=3, size=80))],
    ]
    for batch in batches:
        before = (log._generation, log._offset)
        write(log, *batch)
        start = before[1] if log._generation == before[0] else 0
        places.append((log._generation, start, log._offset))
        images.append(image(log))
    while len(segment_names(disk)) < 3:
        log._preallocate_next()
    assert [place[0] for place in places] == [1, 1, 1, 1, 2, 2, 2], places
    return disk, images, places


def fill(log: LogStore, through: int, term: int = 1) -> None:
    """Append entries up to `through`, five at a time, all of them committed."""
    while log.last_index < through:
        first = log.last_index + 1
        count = min(5, through + 1 - first)
        write(log, make_append(make_entries(first, count, term, 40), HardState(term, 0, first + count - 1)))


def open_or_refuse(disk: MemoryDisk) -> LogStore | StorageError:
    """Open the log. A refusal must leave every file as it was and name one of them."""
    before = files(disk)
    try:
        return open_log(disk)
    except StorageError as error:
        assert files(disk) == before
        assert f"{DIRECTORY}/" in str(error) and "What to do" in str(error)
        return error


def crashed(disk: MemoryDisk, seed: int) -> MemoryDisk:
    """Return what a power cut leaves, which the seed decides. With 0 only the process has ended."""
    left = clone(disk)
    if seed:
        left.crash(random.Random(seed))
    else:
        left.crash_keep_all()
    return left


def without_commit(value: Image) -> Image:
    return value._replace(hard_state=value.hard_state._replace(commit_index=0))
