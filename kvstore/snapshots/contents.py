"""Selects the records of a state that go into a backup, and hashes the backup as it is sent."""

import asyncio
import hashlib
from collections.abc import Iterator
from typing import Final

from kvstore.auth.state import without_token_key
from kvstore.mvcc.history import event_records, index_records
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_END,
    INDEX_END,
    LATEST,
    LATEST_END,
    META_ACK_LABELS,
    META_ACK_POLICY,
    META_AUTH,
    META_LEASE,
    META_LEASE_CLOCK,
    META_RANGE_TOMBSTONE,
    REVISION_BYTES,
    is_cluster_specific,
    leased_meta,
    pack_revision,
)
from kvstore.mvcc.leases import has_lease
from kvstore.mvcc.scans import Record, Scan, filtered, in_slices
from kvstore.mvcc.view import SnapshotView

JOB_BYTES: Final = 1024 * 1024
"""Bytes per job for the hashing thread. Each hand-off costs event loop time."""
JOB_BYTES_MAX: Final = 8 * JOB_BYTES
"""A job grows while the previous one seems to run. Waiting for that would take a turn of the event loop."""


def backup_records(
    view: SnapshotView, cluster_id: int = 0, ack_policy: str | None = None, labels: str = ""
) -> Scan:
    """Scan the records of a state that belong in a backup.

    These are the keys and their history. Records about this member, its cluster, its log, or its pending work
    are left out. The cluster's `ack_policy` and `labels` are added, if they are known.

    A large delete that has taken effect (kvstore.mvcc.deletes) is saved as if its cleanup had finished: with
    all its key tombstones, and without the deleted records or the range tombstone. The tombstones of a delete
    that has not taken effect yet are omitted, since the new cluster's log will not contain that delete.
    """
    yield from view.scan(b"", LATEST)
    yield from view.latest(LATEST, LATEST_END)
    bound = pack_revision(view.revision + 1, 0)
    for records in index_records(view):
        yield from filtered(records, [item for item in records if item[0][-REVISION_BYTES:] < bound])
    if labels:
        yield [(META_ACK_LABELS, f"{cluster_id:x} {labels}".encode())]
    if ack_policy is not None:
        yield [(META_ACK_POLICY, f"{cluster_id:x} {ack_policy}".encode())]
    yield from in_slices(_metadata(view))
    yield from event_records(view, view.revision)
    yield from view.scan(EVENT_END, b"\xff")


def _metadata(view: SnapshotView) -> Iterator[Record | None]:
    """Yield the metadata records of a backup, and None in place of each omitted record."""
    for record, value in view.items(INDEX_END, EVENT):
        is_excluded = (
            is_cluster_specific(record)
            or record in (META_ACK_LABELS, META_ACK_POLICY)
            or record.startswith(META_RANGE_TOMBSTONE)
        )
        for deleted in view.range_tombstones:
            index_start = leased_meta(deleted.lease_id)
            if deleted.lease_id and record.startswith(index_start):
                is_excluded = not has_lease(view, record[len(index_start) :], deleted.lease_id)
        if record == META_LEASE_CLOCK:
            # The lease clock is meaningless without leases, and a format 2 backup must not contain it.
            is_excluded = next(iter(view.keys(META_LEASE, META_LEASE[:-1] + b"0")), None) is None
        yield None if is_excluded else (record, without_token_key(value) if record == META_AUTH else value)


class BackgroundHash:
    """Computes the SHA-256 of a stream in a thread, while its next part is produced. Holds at most two jobs.

    On a CPU without SHA instructions, hashing is a third of the work of a backup.
    """

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._pieces: list[bytes] = []
        self._job: asyncio.Future[None] | None = None
        self._submitted_bytes = 0
        self.size_bytes = 0

    async def update(self, piece: bytes) -> None:
        """Add a piece. This waits only if the thread has fallen behind."""
        self._pieces.append(piece)
        self.size_bytes += len(piece)
        is_busy = self._job is not None and not self._job.done()
        await self._submit(JOB_BYTES_MAX if is_busy else JOB_BYTES)

    async def finish(self) -> "hashlib._Hash":  # noqa: UP037 - only type checkers know this name
        await self._submit(JOB_BYTES)
        if self._job is not None:
            await self._job
        self._add(self._pieces)
        return self._hash

    async def _submit(self, bytes_min: int) -> None:
        if self.size_bytes - self._submitted_bytes >= bytes_min:
            if self._job is not None:
                await self._job
            self._job = asyncio.get_running_loop().run_in_executor(None, self._add, self._pieces)
            self._pieces, self._submitted_bytes = [], self.size_bytes

    def _add(self, pieces: list[bytes]) -> None:
        for piece in pieces:  # joining them first would be slower
            self._hash.update(piece)
