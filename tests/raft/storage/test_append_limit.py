"""A process knows until when the one before it could append, or knows that it does not know."""

from __future__ import annotations

from pathlib import Path

import pytest

from raft.core.ready import StorageAppend, StorageAppendDone
from raft.core.types import Entry, HardState
from raft.storage import append_limit
from raft.storage.append_limit import AHEAD_S, APPEND_LIMIT_NAME, AppendLimit, machine_s
from raft.storage.disk import OsDisk
from raft.storage.log_store import LogOptions
from raft.storage.record import Identity
from raft.storage.recovery import open_log
from raft.storage.starts import Starts


def begin(directory: Path, place: int = 1) -> Starts:
    starts = Starts.read(OsDisk(), str(directory))
    starts.begin(5, (place,))
    return starts


def start(directory: Path, place: int = 1) -> AppendLimit:
    return AppendLimit(OsDisk(), str(directory), begin(directory, place))


class Clock:
    def __init__(self) -> None:
        self.now_s = 7.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(append_limit, "machine_s", clock)
    return clock


@pytest.fixture
def written(tmp_path: Path, clock: Clock) -> Path:
    """The directory of a process that has written two limits."""
    first = start(tmp_path)
    assert first.of_last_start is None
    first.extend()
    clock.now_s = 8.25
    first.extend()
    return tmp_path


def test_the_next_start_finds_the_last_limit(written: Path) -> None:
    assert start(written).of_last_start == 8.5
    assert start(written).of_last_start == 8.5, "the one between has appended nothing"


def test_after_an_earlier_release_nobody_knows(written: Path) -> None:
    begin(written)
    assert start(written).of_last_start is None


def test_another_boot_knows_nothing(
    written: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path_factory.mktemp("boot") / "boot_id"
    other.write_text("0" * 36 + "\n")
    monkeypatch.setattr(append_limit, "_BOOT_ID_PATH", str(other))
    assert start(written).of_last_start is None


def test_a_process_without_proc_starts_and_knows_nothing(
    written: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may run in a chroot, or be confined by its service manager."""
    monkeypatch.setattr(append_limit, "_BOOT_ID_PATH", str(written / "missing"))
    for _ in range(2):
        limit = start(written)
        assert limit.of_last_start is None
        limit.extend()


def test_a_copied_directory_knows_nothing(written: Path) -> None:
    assert start(written, place=2).of_last_start is None


def test_a_damaged_file_says_nothing(written: Path) -> None:
    (written / APPEND_LIMIT_NAME).write_bytes(b"cut")
    assert start(written).of_last_start is None


def test_no_entry_is_written_after_the_limit(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = start(tmp_path)
    written: list[float] = []
    monkeypatch.setattr(limit, "_write", written.append)
    for _ in range(40):
        clock.now_s += 0.02
        limit.extend()
        assert written[-1] >= clock.now_s
    assert len(written) <= 1 + 0.8 / AHEAD_S, "not each write costs one"


def test_the_log_extends_it_before_entries_are_written(tmp_path: Path, clock: Clock) -> None:
    log = open_log(OsDisk(), str(tmp_path), Identity(1, 2, 3), LogOptions(segment_bytes=1024))
    log.append_limit = start(tmp_path)
    log.write([StorageAppend((), HardState(1, 2, 0), True, (), StorageAppendDone(1, 0, 0))])
    assert start(tmp_path).of_last_start is None, "a vote tells nothing of entries"
    log.append_limit = start(tmp_path)
    log.write([StorageAppend([Entry(1, 1, 0, b"")], None, True, (), StorageAppendDone(1, 1, 1))])
    log.close()
    assert start(tmp_path).of_last_start == clock.now_s + AHEAD_S


def test_the_clock_goes_on() -> None:
    assert 0 < machine_s() <= machine_s()
