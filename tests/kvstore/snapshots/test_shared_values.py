"""Snapshots and backups of storage format 5 have each large value once, and give the same state."""

import io
import zlib
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc import keys, stubs
from kvstore.pb.command_pb2 import FormatCommand
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.snapshots import chunks, source
from kvstore.snapshots.backup import (
    SnapshotDamaged,
    SnapshotHeader,
    SnapshotReader,
    SnapshotUnusable,
)
from kvstore.snapshots.etcd.export import export
from kvstore.snapshots.records import pack_records
from kvstore.snapshots.shared_values import EVENT_LATEST, SHARED_BYTES_MIN
from kvstore.store import Store
from tests.kvstore.snapshots.backups import restored
from tests.kvstore.transfer import committed, data_records, install, pieces, records, taken
from tests.support.kvstore.helpers import (
    DELETE_ALL,
    DELETE_ALL_IN_TXN,
    begin,
    compact_request,
    encode_backup,
    fill,
    filled,
)

NAMES = (b"before", b"replaced", b"live", b"deleted", b"shrunk", b"zero")


def large(name: bytes) -> bytes:
    return b"<" + name * 1000 + b">"


@pytest.fixture
def upgraded(store: Store) -> Store:
    """A store with the values of NAMES, one of them from before its upgrade."""
    fill(store, PutRequest(key=b"k-before", value=large(b"before")))
    fill(
        store,
        FormatCommand(),
        PutRequest(key=b"k0", value=large(b"replaced")),
        PutRequest(key=b"k0", value=large(b"live")),
        PutRequest(key=b"k0\x00", value=large(b"zero")),
        PutRequest(key=b"k1", value=large(b"deleted")),
        DeleteRangeRequest(key=b"k1"),
        PutRequest(key=b"k2", value=large(b"shrunk")),
        PutRequest(key=b"k2"),
        PutRequest(key=b"long" * 1000, value=b"small"),
        *(PutRequest(key=b"edge%d" % n, value=bytes(SHARED_BYTES_MIN + n)) for n in (-33, -32, -1, 0)),
    )
    return store


async def backup(store: Store, *, old_format: bool = False) -> bytes:
    """`old_format`: version 1, which shares no value, as a state of format 2 with these records writes it."""
    with patch.object(store, "format", keys.FORMAT if old_format else store.format):
        return b"".join([piece async for piece in store.backup(1, 2, 3)])


def reader(data: bytes) -> SnapshotReader:
    return SnapshotReader(io.BytesIO(data), len(data))


def content(data: bytes) -> list[tuple[bytes, bytes]]:
    return sorted(record for chunk in reader(data).chunks() for record in chunk)


async def assert_copies_are_exact(store: Store, other: Store) -> None:
    assert content(await backup(store)) == content(await backup(store, old_format=True))
    install(other, store)
    assert records(other) == records(store) and other.format == 5


async def test_each_large_value_is_sent_once(upgraded: Store, other: Store) -> None:
    for data in (await backup(upgraded), b"".join(chunk.data for chunk in taken(upgraded))):
        assert {data.count(large(name)) for name in NAMES} == {1}
    await assert_copies_are_exact(upgraded, other)


async def test_the_formats_stay_old_until_the_upgrade(store: Store) -> None:
    fill(store, PutRequest(key=b"k", value=large(b"live")))
    assert int.from_bytes((await backup(store))[8:12]) == 1
    [chunk] = taken(store)
    assert chunk.data[0] == 2 and chunk.data.count(large(b"live")) == 2


@pytest.mark.parametrize(("old_format", "version", "state_format"), [(True, 1, 2), (False, 2, 5)])
async def test_a_restored_state_has_the_format_of_its_backup(
    upgraded: Store, tmp_path: Path, old_format: bool, version: int, state_format: int
) -> None:
    data = await backup(upgraded, old_format=old_format)
    assert int.from_bytes(data[8:12]) == version
    restored(data, tmp_path / "copy")
    with closing(Store(str(tmp_path / "copy"))) as copy:
        assert data_records(copy) == data_records(upgraded) and copy.format == state_format


async def test_both_versions_convert_to_etcds_format_and_back(upgraded: Store, tmp_path: Path) -> None:
    old, new = io.BytesIO(), io.BytesIO()
    export(reader(await backup(upgraded, old_format=True)), old)
    export(reader(await backup(upgraded)), new)
    assert old.getvalue() == new.getvalue()
    restored(new.getvalue(), tmp_path / "copy")
    with closing(Store(str(tmp_path / "copy"))) as copy:
        assert data_records(copy) == data_records(upgraded) and copy.format == 5


@pytest.mark.slow
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_copies_during_the_removal_of_deleted_keys(
    upgraded: Store, other: Store, is_compacted: bool
) -> None:
    filled(upgraded, 1000)
    fill(upgraded, DELETE_ALL, PutRequest(key=b"k0", value=large(b"again")))
    if is_compacted:
        fill(upgraded, compact_request(upgraded.revision))
    assert upgraded._range_tombstones
    while upgraded._range_tombstones:
        await assert_copies_are_exact(upgraded, other)
        for _ in range(3):
            upgraded.sweep_slice()


async def test_tombstones_that_are_written_ahead_hide_no_value(upgraded: Store) -> None:
    filled(upgraded, 1000)
    before = taken(upgraded)
    during = [taken(upgraded) for _ in begin(upgraded, DELETE_ALL_IN_TXN)]
    assert during and all(each == before for each in during)


def test_a_transfer_resumes_after_any_chunk(
    upgraded: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "SNAPSHOT_CHUNK_BYTES", 1)
    monkeypatch.setattr(chunks, "WHOLE_BYTES_MAX", 5000)
    monkeypatch.setattr(chunks, "PART_BYTES", 2000)
    expected = records(upgraded)
    with closing(upgraded.open_snapshot()) as held:
        whole = pieces(held)
        fill(upgraded, PutRequest(key=b"k0", value=large(b"later")), DeleteRangeRequest(key=b"k-before"))
        for number, chunk in enumerate(whole, 1):
            assert pieces(held, chunk.position) == whole[number:]
        other.restore(committed(other, whole), held.index)
    assert records(other) == expected


async def test_leaving_out_values_has_yield_points(upgraded: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.mvcc.view.SLICE_BYTES", 1)
    with closing(upgraded.open_snapshot()) as held:
        assert sum(not chunk.data for chunk in held.chunks(None)) >= 4


async def test_a_key_without_its_event_is_not_dropped_silently(upgraded: Store) -> None:
    upgraded._db.put(keys.LATEST + b"orphan", keys.pack_header(2, 2, 1, 0) + large(b"orphan"))
    with pytest.raises(ApiError, match="Use another member"):
        await backup(upgraded)
    with closing(upgraded.open_snapshot()) as held, pytest.raises(ApiError, match="disagree"):
        pieces(held)


def test_invalid_marked_events_are_refused(store: Store) -> None:
    name, stored = keys.EVENT + keys.pack_revision(2, 0), keys.pack_header(2, 2, 1, 0)
    event = EVENT_LATEST + keys.put_event(b"k", stored)[1:]
    header = SnapshotHeader(5, 1, 1, 1, 1, 3, -1, 0)
    assert (keys.LATEST + b"k", stored) in content(encode_backup(header, [(name, event)]))
    for record in (
        *((name, event[:length]) for length in (1, 5, 6, -1)),
        (name, EVENT_LATEST + keys.put_event(b"", stored)[1:]),
        (name, EVENT_LATEST + b"\xff" * 100),
        (name[:-1], event),
        (keys.EVENT + keys.pack_revision(3, 0), event),
    ):
        with pytest.raises(SnapshotDamaged, match="marked as the latest"):
            content(encode_backup(header, [record]))
        with pytest.raises(ValueError, match="marked as the latest"):
            store.begin_restore().write(chunks.pack_chunk(b"", pack_records([record]), 5))


def test_a_snapshot_has_one_format(store: Store, other: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "SNAPSHOT_CHUNK_BYTES", 1)
    fill(store, PutRequest(key=b"k"))
    old = taken(store)
    new = [chunk._replace(data=b"\x05" + chunk.data[1:]) for chunk in old]
    for mixed in (new, new[:1] + old[1:]):
        with pytest.raises(ValueError, match="different formats"):
            committed(other, mixed)


async def test_the_same_is_sent_without_the_compiled_module(upgraded, monkeypatch):
    compiled = taken(upgraded), await backup(upgraded)
    monkeypatch.setattr("kvstore.accelerated.bulk_reader", None)
    assert (taken(upgraded), await backup(upgraded)) == compiled


async def test_each_value_is_read_once(upgraded: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    checksum = Mock(wraps=zlib.crc32)  # each read is verified
    monkeypatch.setattr("kvstore.snapshots.source.crc32", lambda value: checksum(bytes(value)))
    monkeypatch.setattr("kvstore.storage.value_files.crc32", checksum)
    upgraded._db.files._reader = reader = Mock(wraps=upgraded._db.files._reader)
    await backup(upgraded)
    assert reader.call_count == 1
    assert b"".join(call.args[0] for call in checksum.call_args_list).count(large(b"live")) == 1


@pytest.mark.parametrize("state_format", [2, 5])
def test_a_backup_cannot_point_into_value_files(tmp_path: Path, state_format: int) -> None:
    stub = stubs.make_stub(keys.pack_header(2, 2, 1, 0), stubs.POINTER.pack(1, 0, 2**31, 0))
    header = SnapshotHeader(state_format, 1, 1, 1, 1, 2, -1, 0)
    with pytest.raises(SnapshotUnusable, match="invalid version of a key"):
        restored(encode_backup(header, [(keys.LATEST + b"k", stub)]), tmp_path / "copy")
