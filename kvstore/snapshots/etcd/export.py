"""Writes a backup as a snapshot that `etcdutl snapshot restore` accepts, in one pass over the backup.

etcd needs only the events, leases, users and roles: it derives the rest when it starts.

* Leases are written without a remaining TTL, so each starts with its full TTL. Unless lease checkpoints are
  enabled, etcd would apply a remaining TTL to every later renewal too.
* etcd would let a watch cross the revisions that a restore has skipped (kvstore.mvcc.history). So the history
  is marked as compacted up to the end of the last such gap, as etcdutl does when it bumps the revision. This
  also preserves the current revision if nothing was written after the gap.
* Compacted versions that are still on disk are written too. etcd does not serve them, and removes them in its
  next compaction.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import BinaryIO, Final, NamedTuple

from kvstore.auth.state import parse_state
from kvstore.mvcc import keys
from kvstore.mvcc.leases import Lease
from kvstore.mvcc.scans import Record
from kvstore.pb import lease_pb2
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.snapshots.backup import SnapshotReader, SnapshotUnusable
from kvstore.snapshots.etcd import schema, users
from kvstore.snapshots.etcd.bolt import BoltWriter
from kvstore.snapshots.progress import OnProgress, no_progress
from kvstore.snapshots.record_checks import RecordChecks
from kvstore.storage.database import FIRST_REVISION

ETCD_QUOTA_BYTES: Final = 2 * 1024**3
ETCD_REQUEST_BYTES: Final = 1536 * 1024
"""The defaults of etcd's --quota-backend-bytes and --max-request-bytes."""


class Exported(NamedTuple):
    revision: int
    compact_revision: int
    size_bytes: int
    digest: bytes
    """The SHA-256 at the end of the file."""
    warnings: tuple[str, ...]


def export(reader: SnapshotReader, file: BinaryIO, on_progress: OnProgress = no_progress) -> Exported:
    """Write the backup of `reader` to the empty `file`, which must be readable too.

    Raises SnapshotUnusable and OSError. After an error, discard `file`.
    """
    header = reader.header
    header.check_state_format()
    writer = BoltWriter(file)
    events = _Events(header.compact_revision)
    for family, records in groupby(_checked_records(reader, on_progress), _family):
        if family == keys.EVENT:
            writer.add_bucket(schema.KEY, map(events.entry, records))
        elif family == keys.META_LEASE:
            writer.add_bucket(schema.LEASE, map(_lease_entry, records))
        elif family == keys.META_AUTH:
            for name, entries in users.to_etcd(parse_state(next(records)[1]), on_progress).items():
                writer.add_bucket(name, entries)
    events.advance_to(header.revision + 1)
    writer.add_bucket(schema.META, _compaction_entries(events.compact_revision))
    for name in schema.BUCKETS:
        if name not in writer.root_pages:
            writer.add_bucket(name, ())
    size_bytes = writer.finish()
    digest = schema.sha256_of(file, size_bytes, on_progress)
    file.write(digest)
    warnings = tuple(_warnings(events, header.compact_revision, size_bytes))
    return Exported(header.revision, events.compact_revision, size_bytes + len(digest), digest, warnings)


class _Events:
    """Converts events in revision order, and tracks revision gaps and the largest event."""

    def __init__(self, compact_revision: int) -> None:
        self.compact_revision = compact_revision
        self.largest_bytes = 0
        self._revision = max(FIRST_REVISION, compact_revision)

    def entry(self, record: Record) -> tuple[bytes, bytes]:
        name, event = record
        main, sub = keys.unpack_revision(name, len(keys.EVENT))
        self.advance_to(main)
        key = keys.key_of_event(event)
        if event[0] == keys.EVENT_TOMBSTONE:
            return schema.pack_revision(main, sub) + schema.DELETE_MARK, KeyValue(key=key).SerializeToString()
        header_offset = keys.EVENT_HEAD_BYTES + len(key)
        create, mod, version, lease = keys.unpack_header(event, header_offset)
        value = event[header_offset + keys.HEADER_BYTES :]
        self.largest_bytes = max(self.largest_bytes, len(key) + len(value))
        kv = KeyValue(
            key=key, create_revision=create, mod_revision=mod, version=version, value=value, lease=lease
        )
        return schema.pack_revision(main, sub), kv.SerializeToString()

    def advance_to(self, revision: int) -> None:
        """Record that `revision` is the next one with an event."""
        if revision > self._revision + 1:
            self.compact_revision = revision - 1
        self._revision = max(self._revision, revision)


def _checked_records(reader: SnapshotReader, on_progress: OnProgress) -> Iterator[Record]:
    """Yield and validate the backup's records. etcd derives the keys from the events, so the two must agree.
    They may disagree in a backup of an unrepaired state (kvstore.storage.migrations)."""
    checks = RecordChecks()
    try:
        for shared, records in reader.split_chunks():
            on_progress("converting", reader.fraction_read)
            checks.check(records)
            checks.check_shared(shared)
            yield from records
        checks.end_backup(reader.header.revision, reader.header.compact_revision)
    except ValueError as error:
        raise SnapshotUnusable(
            f"its records are inconsistent ({error}). Restore it, and export a backup of the new cluster"
        ) from None


def _family(record: Record) -> bytes:
    name = record[0]
    if not name.startswith(keys.META):
        return name[:1]
    return keys.META_LEASE if name.startswith(keys.META_LEASE) else name


def _lease_entry(record: Record) -> tuple[bytes, bytes]:
    packed_id = record[0].removeprefix(keys.META_LEASE)
    lease = lease_pb2.Lease(ID=keys.LEASE_ID.unpack(packed_id)[0], TTL=Lease.unpacked(record[1]).ttl_s)
    return packed_id, lease.SerializeToString()


def _compaction_entries(compact_revision: int) -> Iterable[tuple[bytes, bytes]]:
    if compact_revision != keys.NO_COMPACTION:
        for name in (schema.FINISHED_COMPACTION, schema.SCHEDULED_COMPACTION):
            yield name, schema.pack_revision(compact_revision)


def _warnings(events: _Events, compact_revision: int, size_bytes: int) -> Iterator[str]:
    if events.compact_revision != compact_revision:
        yield (
            f"the history before revision {events.compact_revision} is marked as compacted, because a "
            "restore or a recovery has skipped revisions there"
        )
    if events.largest_bytes > ETCD_REQUEST_BYTES:
        yield (
            f"a key-value pair is {events.largest_bytes} bytes. etcd serves it, but needs a larger "
            "--max-request-bytes than its default to accept such writes"
        )
    if size_bytes > 0.8 * ETCD_QUOTA_BYTES:
        yield (
            f"the database is {size_bytes} bytes, and by default etcd refuses writes at {ETCD_QUOTA_BYTES}. "
            "Start it with a larger --quota-backend-bytes"
        )
