"""The snapshot commands with files of etcd."""

import fcntl
import json
import sys
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.store import Store
from quorumlog_cli.console import progress
from quorumlog_server.files.restored_note import read_base, read_recovery
from tests.cli.backups import snapshot_file
from tests.cli.helpers import assert_one_line, quorumlog
from tests.support.kvstore.etcd_files import sample

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_status_and_restore() -> None:
    Path("etcd.db").write_bytes(sample())
    status = json.loads(quorumlog("snapshot", "status", "etcd.db", "-w", "json").stdout)
    assert (status["format"], status["revision"], status["keys"]) == ("etcd", 40, 34)
    assert "time_ms" not in status
    for name in ("a", "b"):
        outcome = quorumlog("snapshot", "restore", "etcd.db", "--data-dir", name, "--bump-revision", "5")
        assert (outcome.status, outcome.stderr) == (0, "") and b"revision 45" in outcome.stdout
    assert read_base("a") == read_base("b")
    assert read_recovery("a") is None, "etcd had no ack policy to remind anybody of"


def test_mark_compacted_goes_with_a_bump() -> None:
    Path("etcd.db").write_bytes(sample())
    restore = ("snapshot", "restore", "etcd.db", "--data-dir", "new", "--mark-compacted")
    assert_one_line(quorumlog(*restore, "--bump-revision=0"), 2, "needs --bump-revision")
    assert quorumlog(*restore, "--bump-revision", "5").status == 0
    with closing(Store("new/state", base=read_base("new"))) as store:
        assert (store.is_lost, store.revision, store.compact_revision) == (False, 45, 45)


@pytest.mark.parametrize("command", [("status",), ("restore", "--data-dir", "new")])
def test_a_members_database_needs_a_flag_and_a_stopped_member(command: tuple[str, ...]) -> None:
    Path("db").write_bytes(sample()[:-32])
    assert_one_line(quorumlog("snapshot", *command, "db"), 2, "--skip-hash-check")
    with open("db", "rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert_one_line(quorumlog("snapshot", *command, "db", "--skip-hash-check"), 2, "etcd is using db")
    assert not Path("new").exists()
    outcome = quorumlog("snapshot", *command, "db", "--skip-hash-check")
    assert outcome.status == 0 and "acknowledged writes may be missing" in outcome.stderr


def test_a_truncated_snapshot_leaves_nothing(tmp_path: Path) -> None:
    Path("etcd.db").write_bytes(sample()[:4096])
    assert_one_line(quorumlog("snapshot", "restore", "etcd.db", "--data-dir", "new"), 2, "it is truncated")
    assert [path.name for path in tmp_path.iterdir()] == ["etcd.db"]


def test_export(tmp_path: Path) -> None:
    backup = str(snapshot_file(tmp_path))
    result = json.loads(quorumlog("snapshot", "export", backup, "etcd.db", "-w", "json").stdout)
    status = json.loads(quorumlog("snapshot", "status", "etcd.db", "-w", "json").stdout)
    assert result.pop("file") == "etcd.db" and result.items() <= status.items() and status["keys"] == 3
    assert Path("etcd.db").stat().st_mode & 0o777 == 0o600
    assert_one_line(quorumlog("snapshot", "export", backup, "etcd.db"), 2, "--force")
    assert_one_line(quorumlog("snapshot", "export", backup, backup, "--force"), 2, "would destroy")
    assert_one_line(quorumlog("snapshot", "export", "etcd.db", "again.db"), 2, "already an etcd snapshot")


def test_a_failed_export_leaves_the_old_file(tmp_path: Path) -> None:
    whole = snapshot_file(tmp_path).read_bytes()
    Path("etcd.db").write_bytes(b"old")
    for data, reason in ((whole[:-60], "it is truncated"), (whole[:-32] + bytes(32), "SHA-256")):
        Path("damaged").write_bytes(data)
        assert_one_line(quorumlog("snapshot", "export", "damaged", "etcd.db", "--force"), 2, reason)
        assert [path.read_bytes() for path in tmp_path.glob("etcd.db*")] == [b"old"]


def test_the_progress_bar(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(progress, "_REDRAW_INTERVAL_S", 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with progress.Progress() as shown:
        shown.bar("hashing", 0.5)
    assert f"hashing    [{'#' * 15}{' ' * 15}]  50%" in capsys.readouterr().err
