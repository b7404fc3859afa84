"""Presents an etcd snapshot as the records of a backup, so that it is verified and restored like one.

The records depend only on the file. This is required because members of a restored cluster compare only the
file's hash.

Keys, history, leases, users and roles are converted. Each lease starts with its full TTL, as it does in etcd
after an election. Members and alarms are left out, as they are from quorumlog backups.
"""

import re
from collections.abc import Iterator
from itertools import islice
from typing import BinaryIO, Final

from kvstore.auth.state import parse_state
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc import keys
from kvstore.mvcc.compaction import swept_end, swept_end_intact
from kvstore.mvcc.leases import TTL_S_MAX, Lease
from kvstore.mvcc.scans import Record
from kvstore.pb import lease_pb2
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmType
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES
from kvstore.snapshots.backup import (
    DIGEST_BYTES,
    SECTOR_BYTES,
    SnapshotDamaged,
    SnapshotHeader,
    SnapshotSummary,
    SnapshotUnusable,
)
from kvstore.snapshots.etcd import schema, users
from kvstore.snapshots.etcd.bolt import BoltReader, Entry
from kvstore.snapshots.etcd.history import Change, History
from kvstore.snapshots.progress import OnProgress
from kvstore.storage.database import FIRST_REVISION

SETTINGS_MAX: Final = 64
"""Maximum entries read from a settings or alarm bucket. etcd has fewer than ten."""

_NO_HASH: Final = (
    "it is an etcd database without the SHA-256 of a snapshot. If it is the member/snap/db file of a "
    "stopped member, pass --skip-hash-check to `quorumlog snapshot restore` or `status`"
)
_NO_HASH_WARNING: Final = (
    "the file has no hash, so damage to its values goes unnoticed. A member's database can also lag behind "
    "its cluster, and after a crash behind its own log: acknowledged writes may be missing"
)


class EtcdReader:
    """Reads an etcd snapshot, with the interface of `SnapshotReader`. Raises SnapshotUnusable, OSError and
    sqlite3.Error."""

    def __init__(
        self,
        file: BinaryIO,
        size_bytes: int,
        history: History,
        *,
        skip_hash_check: bool,
        on_progress: OnProgress,
    ) -> None:
        """Verify the whole file, and load the empty `history`.

        `skip_hash_check`: accept a file without a hash. A wrong hash is never accepted.
        """
        self._size_bytes = size_bytes
        self._history = history
        self._on_progress = on_progress
        self._warnings: list[str] = []
        self._bolt = BoltReader(file, size_bytes)
        self._digest = self._verified_digest(file, skip_hash_check)
        if self._bolt.bucket(schema.KEY) is None or self._bolt.bucket(schema.META) is None:
            raise SnapshotUnusable("it is a bbolt database, but not an etcd database")
        meta = self._settings(schema.META)
        self._check_version(meta.get(schema.STORAGE_VERSION))
        self._check_names()
        self._auth = users.from_etcd(
            self._settings(schema.AUTH),
            self._bucket(schema.USERS),
            self._bucket(schema.ROLES),
            self._warnings.append,
        )
        self._warn_about_alarms()
        compact_revision = _compact_revision(meta)
        self._revision = max(FIRST_REVISION, compact_revision)
        history.load(self._changes(), self._lease_ids(), compact_revision, on_progress)
        self.header = SnapshotHeader(
            keys.FORMAT_WITH_VALUE_FILES,
            cluster_id=0,
            member_id=0,
            raft_index=schema.parse_number(meta.get(schema.APPLIED_INDEX)),
            raft_term=schema.parse_number(meta.get(schema.APPLIED_TERM)),
            revision=self._revision,
            compact_revision=compact_revision,
            time_ms=0,
        )
        self._count = 0
        self._count_expected = history.count_live() + 2 * history.retained

    @property
    def fraction_read(self) -> float:
        return self._count / max(self._count_expected, self._count, 1)

    @property
    def summary(self) -> SnapshotSummary:
        """A summary of the snapshot, which is complete once `chunks` has ended."""
        return SnapshotSummary(
            self.header,
            self._count,
            self._size_bytes,
            self._digest,
            is_from_etcd=True,
            warnings=tuple(self._warnings),
        )

    def chunks(self) -> Iterator[list[Record]]:
        """Yield the records in key order, a few at a time."""
        chunk: list[Record] = []
        cost = 0
        for record in self._records():
            chunk.append(record)
            self._count += 1
            cost += len(record[0]) + len(record[1]) + RECORD_COST_BYTES
            if cost >= SLICE_BYTES:
                yield chunk
                chunk, cost = [], 0
        yield chunk

    # -- reading and checking etcd's buckets -----------------------------------------------------------------

    def _verified_digest(self, file: BinaryIO, skip_hash_check: bool) -> bytes:
        hash_bytes = self._size_bytes % SECTOR_BYTES  # the same check as etcd's
        end = self._size_bytes - hash_bytes
        if hash_bytes not in (0, DIGEST_BYTES):
            raise SnapshotDamaged(end, "it is truncated, or there is extra data after its end")
        if not hash_bytes:
            if not skip_hash_check:
                raise SnapshotUnusable(_NO_HASH)
            self._warnings.append(_NO_HASH_WARNING)
        digest = schema.sha256_of(file, end, self._on_progress)
        if hash_bytes and file.read(DIGEST_BYTES) != digest:
            raise SnapshotDamaged(end, "the SHA-256 of the file is wrong")
        return digest

    def _check_version(self, version: Entry | None) -> None:
        """Check the storage version. Later 3.x versions are accepted if they hold nothing unknown. etcd
        leaves the entry empty during an upgrade."""
        if version is None or not version.value:
            return
        what = f"the storage version {schema.quoted(version.value)}"
        if not (match := re.match(rb"3\.(\d{1,9})", version.value)):
            raise schema.unknown(what)
        if int(match[1]) > schema.NEWEST_MINOR:
            self._warnings.append(
                f"{what} is newer than etcd 3.{schema.NEWEST_MINOR}, the last release that was tested. The "
                "file contains no unknown data, but compare the keys after migrating"
            )

    def _check_names(self) -> None:
        """Refuse buckets and settings that the conversion would drop."""
        for name, entries in self._bolt.buckets():
            if name not in schema.BUCKETS and next(entries, None):
                raise schema.unknown(f"the bucket {schema.quoted(name)}")
        for name, known in schema.SETTINGS.items():
            for entry in self._bucket(name):
                if entry.key not in known:
                    raise schema.unknown(f"the setting {schema.quoted(entry.key)}")

    def _bucket(self, name: bytes) -> Iterator[Entry]:
        return self._bolt.bucket(name) or iter(())

    def _settings(self, name: bytes) -> dict[bytes, Entry]:
        return {entry.key: entry for entry in islice(self._bucket(name), SETTINGS_MAX)}

    def _warn_about_alarms(self) -> None:
        alarms = self._settings(schema.ALARM).values()
        if any(
            schema.parse(AlarmMember, alarm.key, alarm.offset).alarm == AlarmType.CORRUPT for alarm in alarms
        ):
            self._warnings.append(
                "etcd had raised a CORRUPT alarm: its members diverged, and this one's data may be wrong"
            )

    def _changes(self) -> Iterator[Change]:
        """Yield the history in revision order, and track the last revision."""
        read_bytes, last = 0, (0, 0)
        for revision_key, value, offset, _ in self._bucket(schema.KEY):
            read_bytes += len(revision_key) + len(value)
            self._on_progress("indexing", read_bytes / self._bolt.used_bytes)
            main, sub = revision = schema.unpack_revision(revision_key, offset)
            if revision <= last:
                raise SnapshotDamaged(offset, f"revision {main} has two changes at one position")
            last, self._revision = revision, max(self._revision, main)
            if not value:  # from `etcdutl snapshot restore --bump-revision`: it only carries the revision
                continue
            kv = schema.parse(KeyValue, value, offset)
            if kv.key and schema.is_delete(revision_key):
                yield Change(kv.key, main, sub, 0, 0, offset, len(value))
            elif kv.key and 0 < kv.create_revision <= kv.mod_revision == main and kv.version > 0:
                yield Change(kv.key, main, sub, kv.version, kv.lease, offset, len(value))
            else:
                raise SnapshotDamaged(offset, f"the change at revision {main} is invalid")

    def _leases(self) -> Iterator[lease_pb2.Lease]:
        for entry in self._bucket(schema.LEASE):
            lease = schema.parse(lease_pb2.Lease, entry.value, entry.offset)
            if not lease.ID or entry.key != keys.LEASE_ID.pack(lease.ID) or not 0 < lease.TTL <= TTL_S_MAX:
                raise SnapshotDamaged(entry.offset, "a lease is invalid")
            yield lease

    def _lease_ids(self) -> Iterator[int]:
        lock_count = 0
        for lease in self._leases():
            lock_count += lease.ID in LOCK_LEASES
            yield lease.ID
        if lock_count:
            self._warnings.append(
                f"leases whose ids mark them as locks of quorumlog's client: {lock_count}. After an outage "
                "that is longer than its TTL, such a lease is revoked at once"
            )

    # -- our records (kvstore.mvcc.keys) ---------------------------------------------------------------------

    def _records(self) -> Iterator[Record]:
        for change in self._history.live():
            yield keys.LATEST + change.key, self._read_version(change)
        for change in self._history.by_key():
            flag = keys.INDEX_PUT if change.version else keys.INDEX_TOMBSTONE
            yield keys.index_prefix(change.key) + keys.pack_revision(change.main, change.sub), flag
        yield from self._meta_records()
        for change in self._history.by_revision():
            if change.version:
                event = keys.put_event(change.key, self._read_version(change))
            else:
                event = keys.tombstone_event(change.key)
            yield keys.EVENT + keys.pack_revision(change.main, change.sub), event

    def _meta_records(self) -> Iterator[Record]:
        if self._auth != parse_state(None):
            yield keys.META_AUTH, self._auth.SerializeToString()
        for lease in self._leases():
            yield keys.lease_meta(lease.ID), Lease.started(lease.TTL, clock_ms=0).packed()
        compacted = self.header.compact_revision
        swept = swept_end(compacted)
        if self._history.has_all_changes_of(compacted):
            if any(self._history.deletes(compacted)):  # see kvstore.mvcc.kept_deletes
                for change in self._history.deletes(compacted):
                    yield keys.META_KEPT_DELETES + keys.pack_revision(compacted, change.sub) + change.key, b""
                yield keys.META_KEPT_DELETES + swept, b""
            else:
                swept = swept_end_intact(compacted)
        for change in self._history.leased():
            yield keys.leased_meta(change.lease, change.key), b""
        if compacted > 0:
            yield keys.META_SWEPT, swept

    def _read_version(self, put: Change) -> bytes:
        kv = schema.parse(KeyValue, self._bolt.read(put.offset, put.size_bytes), put.offset)
        return keys.pack_header(kv.create_revision, kv.mod_revision, kv.version, kv.lease) + kv.value


def _compact_revision(meta: dict[bytes, Entry]) -> int:
    """Return the compact revision. A compaction takes effect for clients as soon as it is scheduled."""
    entries = filter(None, map(meta.get, (schema.SCHEDULED_COMPACTION, schema.FINISHED_COMPACTION)))
    revisions = (schema.unpack_revision(entry.value, entry.offset)[0] for entry in entries)
    return max(revisions, default=keys.NO_COMPACTION)
