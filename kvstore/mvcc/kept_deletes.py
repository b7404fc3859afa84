"""Preserves the delete events at the compact revision for watches, until the next compaction.

Clients typically read, then watch from the revision of the response. On an idle store that may be the compact
revision, so its events must survive the sweep (kvstore.mvcc.compaction), as they do in etcd. The sweep keeps
its puts anyway. Its tombstones cannot stay in the history, which is hashed and must be equal on all members.
The sweep therefore moves them to the following records, which omit the deleted values:

    prefix | main | sub | key    a delete
    prefix | sweep cursor        the marker: every event of the compact revision up to here is retained

The records live in the index of leased keys, under the unused lease id 0, and are excluded from the hash.
Storage format 2 does not preserve deletes.

The marker is written in the same batch as the sweep cursor, so the two agree after a crash, and snapshots and
backups carry both. In a state that was swept without keeping the deletes, the marker is missing or behind. A
watch from the compact revision then fails as compacted instead of missing a delete (etcd #18089).
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from kvstore.mvcc.keys import EVENT, META_KEPT_DELETES, REVISION_BYTES, pack_revision, tombstone_event
from kvstore.mvcc.view import View

_KEY_OFFSET = len(META_KEPT_DELETES) + REVISION_BYTES


def keep(
    db: Any, batch: Any, compact_revision: int, swept: bytes, end: bytes, deletes: Iterable[bytes]
) -> None:
    """Add a slice's kept deletes to `batch`, and move the marker from `swept` to `end`.

    `deletes` are the compact revision's deletes in that interval, each a packed revision followed by the key.
    """
    begin = pack_revision(compact_revision, 0)
    if end < begin:
        return
    if swept >= begin:
        if db.raw.get(META_KEPT_DELETES + swept, verify_checksums=True) is None:
            return  # some deletes are already lost
        batch.delete(META_KEPT_DELETES + swept)
    for name in (*deletes, end):
        batch.put(META_KEPT_DELETES + name, b"")


def are_complete(view: View, swept: bytes) -> bool:
    """Return whether all events of the compact revision are retained, given a sweep cursor inside it."""
    marker = META_KEPT_DELETES + swept
    return any(view.keys(marker, marker + b"\x00"))


def events(view: View) -> Iterator[tuple[bytes, bytes]]:
    """Yield the deletes of the compact revision that the sweep has moved, as `r` records."""
    start, stop = (META_KEPT_DELETES + pack_revision(view.compact_revision + step, 0) for step in (0, 1))
    for record in view.keys(start, stop):
        if key := record[_KEY_OFFSET:]:
            yield EVENT + record[len(META_KEPT_DELETES) : _KEY_OFFSET], tombstone_event(key)


def outdated(db: Any, compact_revision: int, limit: int) -> list[bytes]:
    """Return up to `limit` records left over from earlier compactions."""
    stop = META_KEPT_DELETES + pack_revision(compact_revision, 0)
    with db.raw.iterator(
        start=META_KEPT_DELETES, stop=stop, include_value=False, verify_checksums=True, fill_cache=False
    ) as records:
        return list(islice(records, limit))
