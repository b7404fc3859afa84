"""What becomes of a snapshot of etcd, and which ones are refused."""

import io
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from kvstore.auth.state import Auth
from kvstore.lock_leases import LOCK_LEASES
from kvstore.mvcc import keys
from kvstore.mvcc.keys import Span
from kvstore.mvcc.leases import Lease
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmType, PutRequest
from kvstore.snapshots.backup import SnapshotUnusable
from kvstore.snapshots.restore import Base, restore_state
from kvstore.store import Store, open_or_rebuild
from tests.support.kvstore.etcd_files import (
    HASH,
    Bucket,
    compacted,
    database,
    delete,
    lease,
    put,
    read,
    revision,
    role,
    sample,
    snapshot,
    user,
)
from tests.support.kvstore.helpers import ask, compact_request, everything, fill, sweep_all

FIELD_15 = b"\x78\x01"
"""A protobuf field that no record of etcd has."""


@contextmanager
def restored(data: bytes, path: Path) -> Iterator[Store]:
    summary = restore_state(io.BytesIO(data), len(data), str(path))
    with closing(open_or_rebuild(str(path), base=Base(summary.digest, 0).packed())) as store:
        yield store


def test_an_empty_store() -> None:
    summary, records = read(snapshot())
    assert (summary.header.revision, summary.header.compact_revision, records) == (1, -1, {})


@pytest.mark.parametrize("removed", range(5))
async def test_an_interrupted_compaction_is_finished(removed: int, tmp_path: Path) -> None:
    superseded = list((put(2, b"a") | put(3, b"gone") | delete(4, b"gone") | put(5, b"a", 2)).items())
    kept = put(6, b"a", 3) | put(7, b"b") | put(8, b"a", 4) | delete(9, b"b")
    meta = {b"scheduledCompactRev": revision(7), b"finishedCompactRev": revision(1)}
    data = snapshot(key=dict(superseded[removed:]) | kept, meta=meta)
    assert read(data)[1] == read(snapshot(key=kept, meta=compacted(7)))[1]
    with restored(data, tmp_path) as store:
        assert (store.revision, store.compact_revision, store.is_swept) == (9, 7, True)
        found = await ask(store, everything(revision=7))
        assert [(kv.key, kv.version) for kv in found.kvs] == [(b"a", 3), (b"b", 1)]
        fill(store, PutRequest(key=b"a"), compact_request(10))
        sweep_all(store)
        assert [(kv.key, kv.version) for kv in (await ask(store, everything())).kvs] == [(b"a", 5)]


@pytest.mark.parametrize(
    ("changes", "events_begin"),
    [
        (put(5, b"a") | put(5, b"b", sub=1), 5),
        (put(5, b"a") | delete(5, b"b", sub=1), 5),
        (put(5, b"a", sub=1), 6),
        ({}, 6),
    ],
    ids=["puts", "a delete that etcd kept", "one that it removed", "only that"],
)
def test_a_watch_from_the_compact_revision_never_misses_a_known_delete(
    changes: Bucket, events_begin: int, tmp_path: Path
) -> None:
    with restored(snapshot(key=changes, meta=compacted(5)), tmp_path) as store:
        assert (store.revision, store.events_begin) == (5, events_begin)


async def test_a_delete_that_etcd_kept_reaches_watches(tmp_path: Path) -> None:
    with restored(snapshot(key=delete(5, b"b"), meta=compacted(5)), tmp_path) as store:
        events, _ = await store.events_after(4, lambda _: True)
        assert events == [(keys.EVENT + keys.pack_revision(5, 0), keys.tombstone_event(b"b"))]


def test_the_record_of_a_bumped_revision_is_not_a_key() -> None:
    meta = {b"scheduledCompactRev": revision(1002)}
    summary, records = read(snapshot(key=put(2, b"a") | {revision(1002): b""}, meta=meta))
    assert (summary.header.revision, summary.header.compact_revision) == (1002, 1002)
    assert [name for name in records if name.startswith(keys.LATEST)] == [b"ca"]


def test_several_changes_of_a_key_in_one_revision() -> None:
    changes = put(2, b"a") | delete(3, b"a") | put(3, b"a", sub=1, value=b"new")
    changes |= put(4, b"b") | delete(4, b"b", sub=1)
    records = read(snapshot(key=changes))[1]
    assert keys.split_stored(records[b"ca"]) == (3, b"new") and b"cb" not in records


def test_leases_start_anew_and_hold_only_their_live_keys() -> None:
    changes = put(2, b"moved", lease=7) | put(3, b"moved", 2, lease=-1) | put(4, b"z", lease=7)
    changes |= put(5, b"deleted", lease=7) | delete(6, b"deleted") | put(7, b"orphan", lease=9)
    summary, records = read(snapshot(key=changes, lease=lease(7, 60, RemainingTTL=5) | lease(-1)))
    assert Lease.unpacked(records[keys.lease_meta(7)]).left_ms(0) == 60_000
    leased = [name for name in records if name.startswith(keys.META_LEASED)]
    assert leased == [keys.leased_meta(7, b"z"), keys.leased_meta(-1, b"moved")]
    assert b"corphan" in records and not summary.warnings


def test_nobody_gains_or_loses_access() -> None:
    permissions = [
        Permission(key=b"a", range_end=b"c", permType=Permission.WRITE),
        Permission(key=b"a", permType=Permission.READ),
        Permission(key=b"a", range_end=b"c", permType=Permission.READ),
        Permission(key=b"", range_end=b"\x00", permType=Permission.READWRITE),
    ]
    summary, records = read(
        snapshot(
            auth={b"authEnabled": b"\x01", b"authRevision": (9).to_bytes(8)},
            authUsers=user(b"root", "root") | user(b"app", "lost", "app") | user(b"cert", no_password=True),
            authRoles=role(b"app", *permissions),
        )
    )
    auth = Auth(records[keys.META_AUTH])
    assert (auth.is_enabled, auth.revision, auth.token_key) == (True, 9, b"")
    assert [each.password_hash for each in auth.users.values()] == [HASH, b"", HASH]
    assert auth.permissions("root").is_root
    app = auth.permissions("app")
    assert app.readable == app.writable and app.readable.covers(Span(b"a", b"c"))
    assert not app.readable.covers(Span(b"x", None))
    assert [each.range_end for each in auth.roles["app"].permissions] == [b"", b"c"]
    assert len(summary.warnings) == 2


def test_warnings() -> None:
    def warnings(**buckets: Bucket) -> str:
        return " ".join(read(snapshot(**buckets))[0].warnings)

    def alarm(kind: AlarmType) -> Bucket:
        return {AlarmMember(memberID=1, alarm=kind).SerializeToString(): b""}

    assert "CORRUPT" in warnings(alarm=alarm(AlarmType.CORRUPT))
    assert "locks" in warnings(lease=lease(LOCK_LEASES.start))
    assert not warnings(alarm=alarm(AlarmType.NOSPACE), meta={b"storageVersion": b"3.6.0"})


@pytest.mark.parametrize(
    ("buckets", "reason"),
    [
        ({"key": put(3, b"a", 2)}, "revision 3 does not follow"),
        ({"key": delete(3, b"a")}, "revision 3 does not follow"),
        ({"key": put(2, b"a") | put(3, b"a")}, "revision 3 does not follow"),
        ({"key": put(2, b"a") | delete(2, b"a")}, "two changes"),
        ({"key": put(2, b"a", mod_revision=3)}, "revision 2 is invalid"),
        ({"key": put(2, b"")}, "revision 2 is invalid"),
        ({"key": put(2**62, b"a")}, "a revision is invalid"),
        ({"key": {revision(2): b"\xff"}}, "KeyValue cannot be parsed"),
        ({"lease": lease(7, 0)}, "a lease is invalid"),
        ({"auth": {b"authEnabled": b"\x03"}}, "authEnabled setting is invalid"),
        ({"authUsers": user(b"slow", password=HASH.replace(b"04", b"15"))}, "'slow' .* cost of 4 to 14"),
        ({"authUsers": user(b"\xff")}, "not UTF-8"),
        ({"authUsers": user(b"x" * 513)}, "at most 512 bytes"),
        ({"authRoles": role(b"large", Permission(key=bytes(2**20)))}, "exceed 1 MiB"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_a_member_could_not_serve_is_refused(buckets: dict[str, Bucket], reason: str) -> None:
    with pytest.raises(SnapshotUnusable, match=reason):
        read(snapshot(**buckets))


def with_field_15(bucket: Bucket) -> Bucket:
    return {name: value + FIELD_15 for name, value in bucket.items()}


@pytest.mark.parametrize(
    ("buckets", "what"),
    [
        ({"meta": {b"storageVersion": b"4.0.0"}}, "the storage version '4.0.0'"),
        ({"quotas": {b"app": b"1"}}, "the bucket 'quotas'"),
        ({"meta": {b"compression": b"zstd"}}, "the setting 'compression'"),
        ({"auth": {b"denyByDefault": b"\x01"}}, "the setting 'denyByDefault'"),
        ({"key": with_field_15(put(2, b"a"))}, "field 15 of the KeyValue"),
        ({"lease": with_field_15(lease(7))}, "field 15 of the Lease"),
        ({"authUsers": with_field_15(user(b"app"))}, "field 15 of the User "),
        ({"authUsers": {b"a": b"\x0a\x01a\x22\x02" + FIELD_15}}, "field 15 of the UserAddOptions"),
        ({"authRoles": with_field_15(role(b"app"))}, "field 15 of the Role"),
        ({"authRoles": role(b"app", Permission.FromString(FIELD_15))}, "field 15 of the Permission"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_snapshot_that_cannot_be_read_whole_is_refused(buckets: dict[str, Bucket], what: str) -> None:
    with pytest.raises(SnapshotUnusable, match=f"cannot be fully read: {what}.* etcd 3.4 to 3.7"):
        read(snapshot(**buckets))


@pytest.mark.parametrize(
    ("version", "is_newer"), [(b"", False), (b"3.7.0", False), (b"3.8.0", True), (b"3.10.0", True)]
)
def test_a_snapshot_with_nothing_unknown_is_read(version: bytes, is_newer: bool) -> None:
    meta = {b"storageVersion": version, b"confState": b"{}"}
    summary, records = read(snapshot(key=put(2, b"a"), meta=meta, members={b"1": b"{}"}, empty={}))
    assert records == read(snapshot(key=put(2, b"a")))[1]
    assert ["newer than etcd 3.7" in each for each in summary.warnings] == [True] * is_newer


def test_a_database_of_another_program_is_refused() -> None:
    with pytest.raises(SnapshotUnusable, match="not an etcd database"):
        read(database({b"data": {}}), skip_hash_check=True)


def test_only_a_missing_hash_can_be_skipped() -> None:
    data = sample()
    with pytest.raises(SnapshotUnusable, match="--skip-hash-check"):
        read(data[:-32])
    summary, records = read(data[:-32] + bytes(4096), skip_hash_check=True)
    assert records == read(data)[1] and "lag" in summary.warnings[0]
    for damaged in (data[:-1], data + b"\n", data[:-32] + bytes(32), data[:-544]):
        with pytest.raises(SnapshotUnusable, match="damaged at byte"):
            read(damaged, skip_hash_check=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_damage_is_refused_and_without_a_hash_never_yields_an_invalid_state(seed: int) -> None:
    random, whole = Random(seed), sample()
    used = [position for position, byte in enumerate(whole) if byte]
    for _ in range(100):
        data = bytearray(whole)
        data[random.choice(used)] ^= 1 << random.randrange(8)
        with pytest.raises(SnapshotUnusable):
            read(bytes(data))
        with suppress(SnapshotUnusable):
            read(bytes(data[:-32]), skip_hash_check=True)
