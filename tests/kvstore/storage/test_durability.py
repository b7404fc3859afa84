"""The state on disk: what survives a crash, what is thrown away, and how damage is noticed."""

import os
import random
import resource
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.errors import ApiError
from kvstore.mvcc.keys import FORMAT, META_FORMAT, META_NUMBER
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from kvstore.storage import leveldb
from kvstore.storage.backpressure import STEP_S
from kvstore.storage.database import Database
from kvstore.storage.errors import StateCorrupt, StateFailed, StateFormatUnknown
from kvstore.store import MIB, Store, open_or_rebuild
from raft import Command, SnapshotMachine
from tests.support.kvstore.files import active_slot, copy_state, flip, tables, tables_in
from tests.support.kvstore.helpers import fill, put, state_with_one_put
from tests.support.kvstore.replicas import command_of


def crashed(store: Store, target: Path) -> str:
    """Return a copy of the files as they are now: what a killed process leaves."""
    return copy_state(store._path, str(target))


def test_it_is_a_state_machine(store: Store) -> None:
    machine: SnapshotMachine = store
    assert machine.applied_index == 0
    assert machine.apply([], 3) == [] and machine.applied_index == 3


def test_the_commits_of_groups_are_timed(store: Store) -> None:
    store.apply([put(1), put(2)], 2)
    store.apply([put(3)], 3)
    assert sum(store.commits.counts) == 2 and store.commits.total_s > 0


def test_unflushed_writes_are_not_believed(store: Store, tmp_path: Path) -> None:
    """LevelDB's log has them, even complete. But after a power cut it may have gaps, and nobody can tell
    (known bug 18)."""
    store.apply([put(1), put(2)], 2)
    assert store.flush() == 2
    store.apply([put(3, b"late")], 5)
    path = crashed(store, tmp_path / "crashed")
    slot = active_slot(path)
    assert any(name.endswith(".log") and os.path.getsize(f"{slot}/{name}") for name in os.listdir(slot))
    again = Store(path)
    assert (again.applied_index, again.revision) == (2, 3)
    assert again.get_nowait(b"late") is None
    again.close()


def test_a_crash_before_the_first_flush_leaves_an_empty_store(store: Store, tmp_path: Path) -> None:
    store.apply([put(1)], 1)
    again = Store(crashed(store, tmp_path / "crashed"))
    assert (again.applied_index, again.revision) == (0, 1)
    again.close()


FILL_AND_DIE = """
import os, random, signal, sys
from kvstore.storage import leveldb
from kvstore.store import Store
from tests.support.kvstore.helpers import fill, put

leveldb.MEMTABLE_BYTES_MAX = 32 << 20
store = Store(sys.argv[1])
random_ = random.Random(3)
for index in range(1, 601):
    store.apply([put(index, b"%04d" % index, random_.randbytes(64 * 1024))], index)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_what_leveldb_moves_to_disk_by_itself_is_a_prefix(tmp_path: Path) -> None:
    """If allowed, LevelDB flushes its memtable when it is full: 32 MiB of the 75 written here. The position
    in the table identifies exactly the commands that it contains."""
    path = str(tmp_path / "state")
    root = Path(__file__).parents[3]
    done = subprocess.run([sys.executable, "-c", FILL_AND_DIE, path], cwd=root, timeout=120)
    assert done.returncode == -signal.SIGKILL
    store = Store(path)
    assert 0 < store.applied_index < 600
    assert store.revision == store.applied_index + 1
    for index in range(1, 601):
        assert (store.get_nowait(b"%04d" % index) is not None) == (index <= store.applied_index)
    store.close()


@pytest.mark.slow
def test_leveldb_moves_nothing_to_disk_by_itself(store: Store, tmp_path: Path) -> None:
    """While the previous table is being written, or level 0 is full, the write that fills the memtable blocks
    the event loop, for up to ten seconds."""
    for index in range(1, 601):
        store.apply([put(index, b"%04d" % index, os.urandom(64 * 1024))], index)
    assert not list(tmp_path.glob("state/*/*.ldb")), "75 MiB, and all in memory"
    store.flush()
    assert list(tmp_path.glob("state/*/*.ldb"))


def test_applying_rests_while_a_flush_is_far_behind_and_goes_on_behind_it(tmp_path: Path) -> None:
    store = Store(str(tmp_path / "state"), flush_bytes=10_000)
    store.apply([put(1, value=bytes(15_000))], 1)  # written twice
    gate = threading.Event()
    real_sync = store._sync

    def slow_sync(database: Database) -> None:
        gate.wait(20)
        real_sync(database)

    store._sync = slow_sync  # type: ignore[method-assign]
    work = store.apply_sliced([put(2)], 2)
    assert next(work, "done") == "done", "nothing flushes, so there is nothing to wait for"
    flushing = threading.Thread(target=store.flush)
    flushing.start()
    while not store._is_flushing:
        pass
    work = store.apply_sliced([put(3)], 3)
    assert [next(work) for _ in range(100)] == [STEP_S] * 100
    assert store.applied_index == 2
    store._budget.flushed_bytes = store._budget.written_bytes - 15_000
    assert next(work, "done") == "done", "slowed down, and not stopped"
    store._budget.flushed_bytes = store._budget.written_bytes - 40_000
    work = store.apply_sliced([put(4)], 4)
    assert next(work) == STEP_S
    gate.set()
    flushing.join()
    assert list(work) == []
    assert store.applied_index == 4
    store.close()


def test_flush_is_wanted_by_bytes(tmp_path: Path) -> None:
    store = Store(str(tmp_path / "state"), flush_bytes=10_000)
    assert not store.flush_wanted()
    store.apply([put(1, value=bytes(6000))], 1)  # it is written twice: as the latest and as history
    assert store.flush_wanted()
    store.flush()
    assert not store.flush_wanted()
    store.close()


def test_a_flush_that_fails_says_so(store: Store) -> None:
    """compact_range itself reports nothing. Here a limit on the size of files makes writing the table fail
    (known bug 15)."""
    random_ = random.Random(4)
    store.apply([put(i, b"%d" % i, random_.randbytes(1000)) for i in range(1, 401)], 400)
    failures: list[Exception] = []
    store.on_failure = failures.append
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (64 * 1024, hard))
    try:
        with pytest.raises(StateFailed):
            store.flush()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    # It stays failed: nothing more is applied or read, and `on_failure` was called once.
    with pytest.raises(StateFailed):
        store.apply([put(401)], 401)
    with pytest.raises(StateFailed):
        store.get_nowait(b"1")
    assert len(failures) == 1


def test_a_flush_that_moved_nothing_says_so(store: Store) -> None:
    """LevelDB does not report that it could not create the WAL for its next memtable. Unless that is
    detected, the Raft log is truncated although the state is only in memory."""
    store.apply([put(1)], 1)
    assert store.flush() == 1
    store.apply([put(2)], 2)
    slot = Path(active_slot(store._path))
    newest = max(int(log.stem) for log in slot.glob("*.log"))
    for number in range(newest + 1, newest + 10):
        (slot / f"{number:06}.log").mkdir()  # in the way of any file of that name
    with pytest.raises(StateFailed, match="the memtable was not flushed"):
        store.flush()


def test_a_flush_that_leveldb_forgot_is_repeated(store: Store) -> None:
    """LevelDB may group the request with another thread's write, and so drop it."""

    class Forgetful:
        asked = 0

        def __getattr__(self, name: str) -> Any:
            return getattr(store._db, name)

        def compact_range(self, **bounds: bytes) -> None:
            self.asked += 1
            if self.asked > 3:
                store._db.compact_range(**bounds)

    store.apply([put(1)], 1)
    level_db = Forgetful()
    leveldb.sync_level_db(level_db)
    assert level_db.asked == 4


def test_a_flipped_bit_ends_it_and_the_next_start_rebuilds(tmp_path: Path) -> None:
    """Damage must not pass for data. The log still has everything (known bug 16)."""
    path = str(tmp_path / "state")
    store = Store(path)
    store.apply([put(i, b"%03d" % i) for i in range(1, 200)], 199)
    store.close()
    for table in tables(path):
        flip(table, 100)
    store = Store(path)
    failures: list[Exception] = []
    store.on_failure = failures.append
    with pytest.raises(StateCorrupt, match="corrupt"):
        for i in range(1, 200):
            store.get_nowait(b"%03d" % i)
    with pytest.raises(StateCorrupt):
        store.apply([put(200)], 200)
    assert len(failures) == 1
    store.close()
    with pytest.raises(StateCorrupt, match=f"Corruption: block checksum mismatch in {table}"):
        Store(path)
    store = open_or_rebuild(path)
    assert (store.applied_index, store.revision) == (0, 1)
    store.apply([put(1)], 1)
    store.close()
    assert Store(path).applied_index == 1


@pytest.mark.parametrize("damage", ["manifest", "table gone", "current"])
def test_damage_found_at_open(tmp_path: Path, damage: str) -> None:
    path = state_with_one_put(tmp_path)
    if damage == "manifest":
        slot = active_slot(path)
        [manifest] = [name for name in os.listdir(slot) if name.startswith("MANIFEST")]
        flip(os.path.join(slot, manifest), 20)
    elif damage == "table gone":
        os.unlink(tables(path)[0])
    else:
        Path(active_slot(path), "CURRENT").write_bytes(b"MANIFEST-999999\n")
    with pytest.raises(StateCorrupt):
        Store(path)
    store = open_or_rebuild(path)
    assert store.applied_index == 0
    store.close()


def test_a_wipe_that_was_cut_short_is_done_again(tmp_path: Path) -> None:
    path = state_with_one_put(tmp_path)
    leveldb.mark_corrupt(active_slot(path), "damaged by this test")
    with pytest.raises(StateCorrupt, match="marker"):
        Store(path)
    slot = active_slot(path)
    os.unlink(os.path.join(path, "active"))
    os.unlink(tables_in(slot)[0])
    store = open_or_rebuild(path)
    assert store.applied_index == 0
    store.apply([put(1)], 1)
    store.remove_damaged()
    store.close()
    assert sorted(os.listdir(path)) == ["active", "slot-000002"]
    assert leveldb.CORRUPT_MARKER not in os.listdir(active_slot(path))


def test_another_format_is_left_alone(tmp_path: Path) -> None:
    path = str(tmp_path / "state")
    store = Store(path)
    store._db.put(META_FORMAT, META_NUMBER.pack(FORMAT + 1))
    store.close()
    with pytest.raises(StateFormatUnknown, match="start the version that wrote it"):
        open_or_rebuild(path)


def test_records_without_a_format_are_corrupt(tmp_path: Path) -> None:
    path = str(tmp_path / "state")
    store = Store(path)
    store._db.delete(META_FORMAT)
    store._db.put(b"cx", bytes(40))
    store.close()
    with pytest.raises(StateCorrupt):
        Store(path)


def test_one_directory_one_store(store: Store) -> None:
    with pytest.raises(StateFailed):
        Store(store._path)
    store.apply([put(1)], 1)  # the first is none the worse
    store.flush()
    assert store.get_nowait(b"k")


def test_a_command_never_comes_twice(store: Store) -> None:
    """Its effect and its index are stored in one write (known bug 18)."""
    store.apply([put(1)], 1)
    with pytest.raises(AssertionError):
        store.apply([put(1)], 2)
    with pytest.raises(AssertionError):
        store.apply([], 0)


INVALID = {
    "nothing": b"",
    "unknown kind": b"\xee",
    "kind 0": b"\x00",
    "put that does not parse": bytes([CommandKind.PUT]) + b"\xff\xff",
    "txn that does not parse": bytes([CommandKind.TXN]) + b"\x0a\x05",
    "publish that is no UTF-8": bytes([CommandKind.PUBLISH]) + b"\x12\x02\xff\xfe",
    "put without a key": encode_command(CommandKind.PUT, b""),
    "delete without a key": encode_command(CommandKind.DELETE_RANGE, b""),
    "txn with an empty op": command_of(TxnRequest(success=[RequestOp()])),
    "txn without a key": command_of(TxnRequest(success=[RequestOp(request_put=PutRequest())])),
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_command_is_an_error_and_no_change(store: Store, name: str) -> None:
    """Every member applies it. If one crashed on it, all would, at every start."""
    results = store.apply([put(1), Command(2, 1, INVALID[name]), put(3)], 3)
    assert [type(result) for result in results] == [int, ApiError, int]
    assert store.revision == 3


def test_published_members_are_kept(tmp_path: Path) -> None:
    path = str(tmp_path / "state")
    store = Store(path)
    for index, urls in ((1, ["http://a"]), (2, ["http://b", "http://c"])):
        request = PublishRequest(member_id=2**64 - 1, name="n", client_urls=urls)
        command = encode_command(CommandKind.PUBLISH, request.SerializeToString())
        store.apply([Command(index, 1, command)], index)
    assert store.revision == 1  # no key has changed
    store.close()
    store = Store(path)
    [published] = store.published_members().values()
    assert list(published.client_urls) == ["http://b", "http://c"]
    store.close()


NICENESS_OF_ALL = """
import os, sys, time
from kvstore.store import Store
for name in ("one", "two"):
    store = Store(os.path.join(sys.argv[1], name))
    store.flush()
    store.close()
while len(os.listdir("/proc/self/task")) > 2:  # a thread is there for a moment after it was joined
    time.sleep(0.001)
here = os.getpriority(os.PRIO_PROCESS, 0)
print(sorted(os.getpriority(os.PRIO_PROCESS, int(task)) - here for task in os.listdir("/proc/self/task")))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="niceness is of a whole process elsewhere")
def test_merges_have_a_lower_priority_than_other_threads(tmp_path: Path) -> None:
    """Only LevelDB's thread gets a lower priority. This needs a separate process, since one thread serves all
    databases of a process."""
    root = Path(__file__).parents[3]
    command = [sys.executable, "-c", NICENESS_OF_ALL, str(tmp_path)]
    done = subprocess.run(command, cwd=root, timeout=120, capture_output=True, text=True, check=True)
    here = os.getpriority(os.PRIO_PROCESS, 0)
    assert done.stdout.split("\n")[0] == str([0, min(leveldb.COMPACTION_NICENESS, 19 - here)])


def test_a_store_that_was_flushed_is_closed_without_waiting_for_the_disk(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop's thread closes it: a disk that hangs would delay the end of the process."""
    store.apply([put(1), put(2)], 2)
    store.flush()

    def hang(_: Database) -> None:
        raise AssertionError("this would wait for the disk")

    monkeypatch.setattr(Database, "sync", hang)
    store.close()
    again = Store(store._path)
    assert again.applied_index == 2
    monkeypatch.undo()
    again.close()


def test_tables_are_small_on_a_nearly_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """LevelDB compacts many tables at once, and rewrites them all before it removes any."""
    free = SimpleNamespace(f_bavail=640, f_bfree=640, f_blocks=1000, f_frsize=MIB)
    monkeypatch.setattr(os, "statvfs", lambda _: free)
    store = Store(str(tmp_path / "state"), flush_bytes=32 * MIB)
    for free_mib, table_mib in ((640, 10), (0, 1), (1 << 20, 32), (0, 1)):
        free.f_bavail = free_mib
        store.flush()
        while store._budget.unflushed_bytes < (table_mib - 1) * MIB:
            fill(store, PutRequest(key=b"k", value=bytes(MIB // 2)))  # it is written twice
            assert store.flush_wanted() == (store._budget.unflushed_bytes >= table_mib * MIB)
        fill(store, PutRequest(key=b"k", value=bytes(MIB)))
        assert store.flush_wanted()
    store.close()
