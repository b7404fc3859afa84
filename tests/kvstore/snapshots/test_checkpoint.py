"""A checkpoint reproduces the state from its files, whatever LevelDB does meanwhile. Damage is refused."""

import asyncio
import os
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest

from kvstore.pb.command_pb2 import FormatCommand
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.slices import run_at_once
from kvstore.snapshots import checkpoint
from kvstore.snapshots.checkpoint import CHUNK_HEADER, MARKER, CheckpointSource
from kvstore.storage import leveldb
from kvstore.storage.errors import StateFailed
from kvstore.store import Store
from raft import SnapshotChunk
from tests.kvstore.transfer import committed, install, pieces, records, seen, written
from tests.support.kvstore.files import active_slot, copy_state
from tests.support.kvstore.helpers import (
    DELETE_ALL_IN_TXN,
    begin,
    compact_request,
    fill,
    filled,
    sweep_all,
)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(checkpoint, "SNAPSHOT_CHUNK_BYTES", 4000)


def overwrite(store, seed=0, key_bytes=3):
    """Put 40 keys, half of them with values that go to a file."""
    random = Random(seed)
    fill(
        store, *(PutRequest(key=b"%0*d" % (key_bytes, n), value=random.randbytes(n * 50)) for n in range(40))
    )


@pytest.fixture
def sender(store):
    """A store with a table, a value file, and writes that only its WAL has."""
    fill(store, FormatCommand())
    overwrite(store)
    store.flush()
    overwrite(store, 1)
    assert store._db.has_value_files
    return store


def taken(store):
    with closing(store.open_checkpoint()) as source:
        return pieces(source)


def files_of(chunks):
    files = {}
    for chunk in chunks:
        name_end = CHUNK_HEADER.size + CHUNK_HEADER.unpack_from(chunk.data)[2]
        name = chunk.data[CHUNK_HEADER.size : name_end].decode()
        files[name] = files.get(name, b"") + chunk.data[name_end:]
    return files


def chunks_of(files):
    left_bytes, chunks = sum(map(len, files.values())), []
    for name, data in files.items():
        chunks.append(
            SnapshotChunk(CHUNK_HEADER.pack(MARKER, left_bytes, len(name)) + name.encode() + data, b"")
        )
        left_bytes -= len(data)
    return chunks


def receive(store, chunks, index):
    store.restore(committed(store, chunks), index)


def assert_refused(store, chunks, reason=None):
    with pytest.raises(ValueError, match=reason):
        committed(store, chunks)
    store._sink.discard()
    assert [each.name for each in Path(store._path).glob("slot-*")] == ["slot-000001"]


# -- the same state


async def test_the_receiver_has_the_same_state_even_after_a_crash(sender, other, tmp_path):
    chunks = taken(sender)
    assert {Path(name).suffix for name in files_of(chunks)} == {"", ".log", ".ldb", ".values"}
    receive(other, chunks, sender.applied_index)
    with closing(Store(copy_state(other._path, str(tmp_path / "crashed")))) as crashed:
        assert records(crashed) == records(other) == records(sender)
    for each in sender, other:
        overwrite(each, 2)
    assert await seen(other) == await seen(sender)


async def test_the_sender_may_replace_all_its_files_meanwhile(sender, other):
    expected, files = records(sender), set(os.listdir(active_slot(sender._path)))
    with closing(sender.open_checkpoint()) as source:
        overwrite(sender, 2)
        fill(sender, compact_request(sender.revision))
        sweep_all(sender)
        sender._sweeper._collector.request()
        await sender._sweeper._collector.collect()
        leveldb.compact_range(sender._db, b"", b"\xff")
        receive(other, pieces(source), source.index)
    assert records(other) == expected
    await sender._sweeper._collector.collect()
    sender.flush()
    left = files.intersection(os.listdir(active_slot(sender._path)))
    assert not [name for name in left if name.endswith((".ldb", ".values", ".log"))], "none stays pinned"


def test_a_delayed_batch_is_included_although_a_flush_begins_a_new_wal(sender, other, monkeypatch):
    def open_logs_and_flush(*arguments, open_logs=checkpoint._open_logs):
        logs = open_logs(*arguments)
        flush()
        return logs

    flush = partial(sender._db.compact_range, start=b"\xff", stop=b"\xff")  # which leaves the WAL empty
    flush()
    monkeypatch.setattr(checkpoint, "_open_logs", open_logs_and_flush)
    run_at_once(begin(sender, PutRequest(key=b"late", value=b"v" * 2000)))
    assert sender._delayed is not None
    receive(other, taken(sender), sender.applied_index)
    assert records(other) == records(sender)


def test_a_replaced_state_is_sent_to_its_end(sender, other, tmp_path):
    expected = records(sender)
    with closing(sender.open_checkpoint()) as source, closing(Store(str(tmp_path / "third"))) as third:
        filled(third, 10)
        install(sender, third)
        sender._old_states.removals.submit(int).result()
        receive(other, pieces(source), source.index)
    assert records(other) == expected


def test_a_flush_that_ends_while_the_files_are_pinned(sender, other):
    flushes = [sender.flush]

    def open_view():
        if flushes:
            flushes.pop()()
            leveldb.compact_range(sender._db, b"", b"\xff")
        return sender._view()

    with closing(CheckpointSource(sender._db, sender.applied_index, open_view)) as source:
        receive(other, pieces(source), source.index)
    assert records(other) == records(sender) and sender._database._views == 0


@pytest.mark.parametrize("key_bytes", [3, 50_000], ids=["short edits", "edits that span blocks"])
@pytest.mark.parametrize("share", [0.5, 1])
def test_a_manifest_that_is_ahead_of_the_pinned_tables(sender, other, key_bytes, share):
    fill(sender, PutRequest(key=b"\0" * key_bytes))
    sender.flush()
    overwrite(sender, 2)
    files, expected = files_of(taken(sender)), records(sender)
    sender.flush()
    (name,) = (name for name in files if name.startswith("MANIFEST"))
    ahead = Path(active_slot(sender._path), name).read_bytes().removeprefix(files[name])
    files[name] += ahead[: int(share * len(ahead))]
    receive(other, chunks_of(files), sender.applied_index)
    assert ahead and records(other) == expected


@pytest.mark.slow
async def test_checkpoints_beside_flushes_and_merges(sender, other):
    for seed in range(10):
        overwrite(sender, seed)
        merge = asyncio.get_running_loop().run_in_executor(
            None, leveldb.compact_range, sender._db, b"", b"\xff"
        )
        sources = [sender.open_checkpoint()]
        while not merge.done() and len(sources) < 3:
            await asyncio.sleep(seed / 5000)
            sources.append(sender.open_checkpoint())
        await merge
        for source in sources:
            with closing(source):
                receive(other, pieces(source), source.index)
            assert records(other) == records(sender)


async def test_the_receiver_repeats_an_unfinished_large_delete(store, other):
    filled(store, 2000)
    work, events = begin(store, DELETE_ALL_IN_TXN), len(records(store))
    while sum(1 for _ in store._db.iterator()) == events:
        next(work)
    receive(other, taken(store), store.applied_index)
    assert await seen(other) == await seen(store)
    run_at_once(work)
    run_at_once(begin(other, DELETE_ALL_IN_TXN))
    assert records(other) == records(store)


def test_a_transfer_can_continue_after_any_chunk(sender):
    for _ in range(2):  # the second time, the WAL is empty
        with closing(sender.open_checkpoint()) as source:
            chunks = pieces(source)
            assert len(chunks) > 20
            for number, chunk in enumerate(chunks, 1):
                assert pieces(source, chunk.position) == chunks[number:]
        sender._db.compact_range(start=b"\xff", stop=b"\xff")


def test_files_are_private_and_synced_as_they_arrive(sender, other, monkeypatch):
    synced = []
    monkeypatch.setattr(checkpoint, "WRITEBACK_BYTES", 12_000)
    monkeypatch.setattr(checkpoint, "sync_file", lambda fd, **_: synced.append(os.fstat(fd).st_size))
    chunks = taken(sender)
    sink = written(other, chunks)
    sizes = [*map(len, files_of(chunks).values())]
    assert {*sizes[:-1], *range(12_000, sizes[-1], 12_000)} <= set(synced)
    assert {Path(sink.slot, name).stat().st_mode & 0o777 for name in files_of(chunks)} == {0o600}


# -- refusals


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("suffix", ["", ".log", ".ldb", ".values"])
def test_a_flipped_bit_is_never_copied(sender, other, suffix):
    """It is refused, or has hit bytes that change no answer, such as a table's filter or padding."""
    files, expected, refused = files_of(taken(sender)), records(sender), 0
    (name,) = (name for name in files if Path(name).suffix == suffix)
    size_bytes = len(files[name])
    for offset in (*range(4, size_bytes, size_bytes // 12), size_bytes - 1):
        damaged = bytearray(files[name])
        damaged[offset] ^= 16
        try:
            sink = written(other, chunks_of({**files, name: bytes(damaged)}))
            sink.finish()
        except ValueError:
            refused += 1
        else:
            assert sink.index < sender.applied_index or dict(sink._database.level_db.iterator()) == expected
    assert refused >= 11


def test_damage_after_the_last_readable_record_is_refused(store, other):
    """plyvel takes it for the end."""
    fill(store, *(PutRequest(key=b"k", value=Random(n).randbytes(9000)) for n in range(3)))
    store.flush()
    files = files_of(taken(store))
    (name,) = (name for name in files if name.endswith(".ldb"))
    before, last_value, after = files[name].rpartition(Random(2).randbytes(9000)[4000:4010])
    assert last_value
    assert_refused(other, chunks_of({**files, name: before + bytes(10) + after}), "checksum mismatch")


@pytest.mark.parametrize("suffix", ["", ".log", ".ldb", ".values"])
def test_a_missing_file_is_refused(sender, other, suffix):
    files = files_of(taken(sender))
    assert_refused(other, chunks_of({name: files[name] for name in files if Path(name).suffix != suffix}))


def test_a_manifest_that_has_lost_a_flush_is_refused(sender, other):
    """LevelDB would drop that table, and continue with the later writes of the WAL."""
    older = {name: data for name, data in files_of(taken(sender)).items() if name.startswith("MANIFEST")}
    sender.flush()
    fill(sender, PutRequest(key=b"later"))
    assert_refused(other, chunks_of(files_of(taken(sender)) | older), "does not describe its files")


@pytest.mark.parametrize("name", ["../000001.ldb", "/000001.ldb", "DISPOSABLE", "000001.ldb\n", ""])
def test_other_names_are_refused(other, name):
    assert_refused(other, chunks_of({name: b"x"}), "does not belong to a state file")


def test_gaps_and_repetitions_are_refused(sender, other):
    chunks = taken(sender)
    assert_refused(other, chunks[:3] + chunks[4:], "out of sequence")
    assert_refused(other, chunks[:4] + chunks[3:], "out of sequence")
    assert_refused(other, chunks[:-1], "incomplete")
    assert_refused(other, [SnapshotChunk(MARKER, b"")], "does not belong")


def test_a_truncated_file_is_not_sent(sender):
    os.truncate(next(Path(active_slot(sender._path)).glob("*.values")), 10)
    with pytest.raises(OSError, match="is truncated"):
        taken(sender)


def test_files_that_would_not_fit_are_refused_at_once(sender, other):
    chunks = taken(sender)
    size_bytes = sum(map(len, files_of(chunks).values()))
    other.spare_bytes = lambda: size_bytes - 1
    with pytest.raises(StateFailed, match=f"no space for files of {size_bytes} bytes"):
        written(other, chunks[:1])
    other.spare_bytes = lambda: size_bytes
    receive(other, chunks, sender.applied_index)


def test_a_cancelled_transfer_stops_verifying(sender, other):
    sink = written(other, taken(sender))
    sink.give_up()
    with pytest.raises(StateFailed, match="was cancelled"):
        sink.finish()
    sink.discard()
    assert not os.path.exists(sink.slot)
