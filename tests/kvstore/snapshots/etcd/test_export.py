"""A backup as a snapshot of etcd, and back."""

import io
from random import Random

import bcrypt
import pytest

from kvstore.mvcc import keys
from kvstore.pb import lease_pb2
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.snapshots.backup import SnapshotHeader, SnapshotReader, SnapshotUnusable
from kvstore.snapshots.etcd import export as exporting
from kvstore.snapshots.etcd.bolt import BoltReader
from kvstore.snapshots.etcd.export import Exported, export
from kvstore.store import Store
from tests.kvstore.snapshots.backups import taken
from tests.support.kvstore.etcd_files import lease, put, read, sample, snapshot, user
from tests.support.kvstore.helpers import compact_request, encode_backup, fill, sweep_all


def exported(backup: bytes) -> tuple[Exported, bytes]:
    file = io.BytesIO()
    return export(SnapshotReader(io.BytesIO(backup), len(backup)), file), file.getvalue()


def backup_of(records: dict[bytes, bytes], revision: int, compact_revision: int = -1) -> bytes:
    header = SnapshotHeader(keys.FORMAT, 1, 1, 1, 1, revision, compact_revision, 1)
    return encode_backup(header, sorted(records.items()))


def random_write(random: Random) -> object:
    low, high = sorted(random.sample([b"\x00", b"a", b"a\x00", b"a\x00\xff", b"a\x01", b"b", b"\xff"], 2))
    puts = [PutRequest(key=key, value=random.randbytes(random.choice([0, 9, 40_000]))) for key in (low, high)]
    both = TxnRequest(success=[RequestOp(request_put=each) for each in puts])
    return random.choice([*puts, both, DeleteRangeRequest(key=low, range_end=high)])


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("seed", range(10))
async def test_a_round_trip_gives_the_swept_state(seed: int, store: Store) -> None:
    random = Random(seed)
    fill(store, *(random_write(random) for _ in range(random.choice([1, 60]))))
    if seed % 3:
        fill(store, compact_request(random.randint(1, store.revision)))
    summary, records = read(exported(await taken(store))[1])
    sweep_all(store)
    expected, expected_records = read(await taken(store))
    for each in (records, expected_records):
        each.pop(keys.META_SWEPT, None)
    # The store has the old format, which keeps no deletes.
    assert {k: v for k, v in records.items() if not k.startswith(keys.META_KEPT_DELETES)} == expected_records
    assert summary.header[5:7] == expected.header[5:7] == (store.revision, store.compact_revision)


def test_leases_users_and_roles_come_back() -> None:
    summary, records = read(sample())
    result, data = exported(backup_of(records, summary.header.revision, summary.header.compact_revision))
    assert read(data)[1] == records
    assert (result.size_bytes, result.digest, result.warnings) == (len(data), data[-32:], ())


def test_an_empty_password_does_not_open_an_account_in_etcd() -> None:
    records = read(snapshot(authUsers=user(b"open", password=bcrypt.hashpw(b"", bcrypt.gensalt(4)))))[1]
    data = exported(backup_of(records, 1))[1]
    [entry] = BoltReader(io.BytesIO(data), len(data)).bucket(b"authUsers")
    assert {entry.key: entry.value} == user(b"open", password=b"", no_password=True)


def test_a_lease_has_no_remaining_ttl() -> None:
    data = exported(backup_of(read(snapshot(lease=lease(7, 60)))[1], 1))[1]
    [entry] = BoltReader(io.BytesIO(data), len(data)).bucket(b"lease")
    assert lease_pb2.Lease.FromString(entry.value) == lease_pb2.Lease(ID=7, TTL=60)


@pytest.mark.parametrize(
    ("revisions", "current", "compact_revision"),
    [([], 1, -1), ([2, 3], 3, -1), ([], 900, 900), ([2], 900, 900), ([2, 501, 502, 901], 901, 900)],
)
def test_history_is_compacted_up_to_the_last_gap(
    revisions: list[int], current: int, compact_revision: int
) -> None:
    changes = {name: kv for main in revisions for name, kv in put(main, b"%d" % main).items()}
    result, data = exported(backup_of(read(snapshot(key=changes))[1], current))
    summary, records = read(data)
    assert (summary.header.revision, summary.header.compact_revision) == (current, compact_revision)
    assert sum(name.startswith(keys.LATEST) for name in records) == len(revisions)
    assert bool(result.warnings) == (compact_revision > 0)


def test_it_warns_of_etcds_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exporting, "ETCD_QUOTA_BYTES", 2_000_000)
    records = read(snapshot(key=put(2, b"k", value=bytes(1_700_000))))[1]
    request, quota = exported(backup_of(records, 2))[0].warnings
    assert "--max-request-bytes" in request and "--quota-backend-bytes" in quota


def test_a_key_that_etcd_would_resurrect_is_refused() -> None:
    records = read(snapshot(key=put(2, b"deleted")))[1]
    del records[b"cdeleted"]
    with pytest.raises(SnapshotUnusable, match="keys and their history disagree"):
        exported(backup_of(records, 2))
