"""Which system call makes a file durable, on Linux and on macOS."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from quorumlog import _disk_sync as sync
from raft.storage.disk import OsDisk

F_FULLFSYNC = 51


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    made: list[str] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _, name=name: made.append(name))
    return made


def as_on_macos(monkeypatch: pytest.MonkeyPatch, calls: list[str], error: int = 0) -> None:
    def control(descriptor: int, command: int) -> None:
        assert command == F_FULLFSYNC
        calls.append("full")
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.setattr(sync, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", control)


def sync_a_new_file(directory: Path) -> None:
    file = OsDisk().open(str(directory / "log"), create=True)
    try:
        file.sync_data()
    finally:
        file.close()
    OsDisk().sync_directory(str(directory))


def test_linux_needs_one_call_for_each_sync(tmp_path: Path, calls: list[str]) -> None:
    sync_a_new_file(tmp_path)
    assert calls == ["fdatasync", "fsync"]


def test_macos_flushes_the_drive(tmp_path: Path, calls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    as_on_macos(monkeypatch, calls)
    sync_a_new_file(tmp_path)
    assert calls == ["full", "full"]


def test_a_share_gets_fsync(tmp_path: Path, calls: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    as_on_macos(monkeypatch, calls, errno.ENOTSUP)
    sync_a_new_file(tmp_path)
    assert calls == ["full", "fsync", "full", "fsync"]


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_failed_flush_is_not_hidden_by_fsync(
    tmp_path: Path, calls: list[str], monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    as_on_macos(monkeypatch, calls, error)
    with pytest.raises(OSError, match=os.strerror(error)):
        sync_a_new_file(tmp_path)
    assert calls == ["full"]
