"""A process knows by when the entries of its log had arrived, or assumes that they arrived just now."""

from pathlib import Path

import pytest

from raft.core.ready import StorageAppend, StorageAppendDone
from raft.core.types import Entry, HardState, Membership
from raft.storage import disk, last_append
from raft.storage.disk import OsDisk
from raft.storage.last_append import LAST_APPEND_NAME, LastAppend, uptime_s
from raft.storage.log_store import LogOptions, LogStore
from raft.storage.record import Identity
from raft.storage.recovery import open_log
from raft.storage.starts import Starts
from tests.support.clock import Clock

APPENDED_S, NOW_S = 8.25, 100.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock(7.0)
    monkeypatch.setattr(last_append, "uptime_s", clock)
    return clock


def begin(directory: Path, place: int = 1) -> Starts:
    starts = Starts.read(OsDisk(), str(directory))
    starts.begin(5, (place,))
    return starts


def start(directory: Path, place: int = 1) -> LogStore:
    log = open_log(OsDisk(), str(directory), Identity(1, 2, 3), LogOptions(segment_bytes=4096))
    log.last_append = LastAppend(OsDisk(), str(directory), begin(directory, place), log.last_batch)
    return log


def found_s(directory: Path, place: int = 1) -> float:
    log = start(directory, place)
    log.close()
    return log.last_append.time_s


def append(log: LogStore, index: int) -> None:
    entries = [Entry(index, 1, 0, b"")]
    log.write([StorageAppend(entries, HardState(1, 2, 0), True, (), StorageAppendDone(1, index, 1))])


@pytest.fixture
def written(tmp_path: Path, clock: Clock) -> Path:
    """The directory of a process that has appended twice, some time ago."""
    log = start(tmp_path)
    append(log, 1)
    clock.now_s = APPENDED_S
    append(log, 2)
    log.close()
    clock.now_s = NOW_S
    return tmp_path


def test_the_next_start_finds_the_time_of_the_last_append(written: Path) -> None:
    assert found_s(written) == APPENDED_S
    assert found_s(written) == APPENDED_S, "the one between has appended nothing"


def test_a_vote_does_not_count(written: Path) -> None:
    log = start(written)
    log.write([StorageAppend((), HardState(2, 2, 0), True, (), StorageAppendDone(2, 2, 1))])
    log.close()
    assert found_s(written) == APPENDED_S


def test_a_snapshot_counts(written: Path, clock: Clock) -> None:
    log = start(written)
    log.reset(9, 1, Membership(frozenset({2})))
    log.close()
    clock.now_s += 1
    assert found_s(written) == NOW_S


def test_a_record_that_is_older_than_the_log_is_not_believed(written: Path, clock: Clock) -> None:
    """The disk has vanished with unsynced writes, and has come back."""
    log = start(written)
    older = (written / LAST_APPEND_NAME).read_bytes()
    append(log, 3)
    log.close()
    (written / LAST_APPEND_NAME).write_bytes(older)
    clock.now_s += 1
    assert found_s(written) == clock.now_s


def test_an_append_costs_one_sync(written: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    log = start(written)
    syncs = []
    monkeypatch.setattr(disk, "sync_file", lambda descriptor, **_: syncs.append(descriptor))
    for index in range(3, 8):
        clock.now_s += 1
        append(log, index)
    assert len(syncs) == 5
    log.close()


def test_after_an_earlier_release_nobody_knows(written: Path) -> None:
    begin(written)
    assert found_s(written) == NOW_S


def test_another_boot_knows_nothing(
    written: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("boot") / "boot_id"
    other.write_text("0" * 36 + "\n")
    monkeypatch.setattr(last_append, "_BOOT_ID_PATH", str(other))
    assert found_s(written) == NOW_S


def test_a_process_without_proc_starts_and_knows_nothing(
    written: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may run in a chroot, or be confined by its service manager."""
    monkeypatch.setattr(last_append, "_BOOT_ID_PATH", str(written / "missing"))
    for _ in range(2):
        clock.now_s += 1
        assert found_s(written) == clock.now_s


def test_a_copied_directory_knows_nothing(written: Path) -> None:
    assert found_s(written, place=2) == NOW_S


def test_a_damaged_file_says_nothing(written: Path) -> None:
    (written / LAST_APPEND_NAME).write_bytes(b"cut")
    assert found_s(written) == NOW_S


def test_the_clock_goes_on() -> None:
    assert 0 < uptime_s() <= uptime_s()
