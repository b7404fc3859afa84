"""Builds snapshots as etcd would write them, and reads them."""

import hashlib
import io
from collections.abc import Mapping
from typing import Any

from kvstore.pb.auth_pb2 import Permission, Role, User, UserAddOptions
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.lease_pb2 import Lease
from kvstore.snapshots.backup import SnapshotSummary
from kvstore.snapshots.etcd.bolt import BoltWriter
from kvstore.snapshots.formats import open_reader
from kvstore.snapshots.record_checks import RecordChecks

Bucket = dict[bytes, bytes]

HASH = b"$2a$04$" + b"." * 53


def database(buckets: Mapping[bytes, Bucket], page_bytes: int = 512, node_pages: int = 1) -> bytes:
    file = io.BytesIO()
    writer = BoltWriter(file, page_bytes, node_pages)
    for name, entries in buckets.items():
        writer.add_bucket(name, sorted(entries.items()))
    assert writer.finish() == len(file.getvalue())
    return file.getvalue()


def snapshot(**buckets: Bucket) -> bytes:
    data = database({b"key": {}, b"meta": {}} | {name.encode(): each for name, each in buckets.items()})
    return data + hashlib.sha256(data).digest()


def revision(main: int, sub: int = 0) -> bytes:
    return main.to_bytes(8) + b"_" + sub.to_bytes(8)


def put(main: int, key: bytes, version: int = 1, *, sub: int = 0, **fields: Any) -> Bucket:
    fields = {"create_revision": main if version == 1 else 2, "mod_revision": main, "value": b"v"} | fields
    return {revision(main, sub): KeyValue(key=key, version=version, **fields).SerializeToString()}


def delete(main: int, key: bytes, *, sub: int = 0) -> Bucket:
    return {revision(main, sub) + b"t": KeyValue(key=key).SerializeToString()}


def compacted(main: int) -> Bucket:
    return {b"scheduledCompactRev": revision(main), b"finishedCompactRev": revision(main)}


def lease(lease_id: int, ttl_s: int = 60, **fields: int) -> Bucket:
    return {lease_id.to_bytes(8, signed=True): Lease(ID=lease_id, TTL=ttl_s, **fields).SerializeToString()}


def user(name: bytes, *roles: str, password: bytes = HASH, no_password: bool = False) -> Bucket:
    options = UserAddOptions(no_password=no_password)
    return {name: User(name=name, password=password, roles=roles, options=options).SerializeToString()}


def role(name: bytes, *permissions: Permission) -> Bucket:
    return {name: Role(name=name, keyPermission=permissions).SerializeToString()}


def sample() -> bytes:
    """Return a small snapshot with some of everything."""
    history = put(2, b"a") | put(3, b"a", 2) | delete(4, b"a") | put(5, b"large", value=bytes(700))
    for main in range(6, 40):
        history |= put(main, b"k%d" % main, lease=7 * (main % 2))
    return snapshot(
        key=history | put(40, b"large", 2) | delete(40, b"k6", sub=1),
        meta=compacted(3) | {b"consistent_index": (50).to_bytes(8)},
        lease=lease(7),
        auth={b"authEnabled": b"\x01", b"authRevision": (5).to_bytes(8)},
        authUsers=user(b"root", "root") | user(b"app", "app"),
        authRoles=role(b"app", Permission(key=b"a", range_end=b"b")),
    )


def read(data: bytes, *, skip_hash_check: bool = False) -> tuple[SnapshotSummary, dict[bytes, bytes]]:
    """Return the summary and the records of a file, which must form a state that a member accepts."""
    with open_reader(io.BytesIO(data), len(data), skip_hash_check=skip_hash_check) as reader:
        records = [record for chunk in reader.chunks() for record in chunk]
    checks = RecordChecks()
    checks.check(records)
    checks.end_backup(reader.header.revision, reader.header.compact_revision)
    return reader.summary, dict(records)
