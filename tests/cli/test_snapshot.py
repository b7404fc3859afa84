"""`snapshot save` from an etcd, and `snapshot restore` into existing directories."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.cli.backups import snapshot_file
from tests.cli.helpers import assert_one_line, quorumlog
from tests.support.etcd import ETCDCTL
from tests.support.kvstore.replicas import LocalServer
from tests.support.relay import Relay


def test_etcd_refuses_and_the_reason_is_told(etcd: str, tmp_path: Path) -> None:
    outcome = quorumlog("snapshot", "save", str(tmp_path / "x"), endpoints=etcd)
    assert_one_line(outcome, 1, "quorumlog snapshot save: refused", "etcdctl snapshot save")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_what_etcdctl_saves_is_verified_and_restored(tmp_path: Path) -> None:
    file, server = tmp_path / "backup.db", LocalServer(str(tmp_path / "state"))
    try:
        for words in (("put", "k", "v"), ("snapshot", "save", str(file))):
            command = [ETCDCTL, f"--endpoints=127.0.0.1:{server.port}", *words]
            subprocess.run(command, check=True, capture_output=True, timeout=60)
    finally:
        server.stop()
    status = json.loads(quorumlog("snapshot", "status", str(file), "-w", "json").stdout)
    assert (status["revision"], status["keys"], status["size"]) == (2, 1, file.stat().st_size)
    assert quorumlog("snapshot", "restore", str(file), "--data-dir", str(tmp_path / "new")).status == 0
    file.write_bytes(file.read_bytes()[:-32] + bytes(32))
    outcome = quorumlog("snapshot", "restore", str(file), "--data-dir", str(tmp_path / "other"))
    assert_one_line(outcome, 2, "not a usable snapshot", "footer")


@pytest.mark.slow
async def test_a_backup_starts_over_if_its_member_fails_midway(tmp_path: Path) -> None:
    class Breaking(Relay):
        passed_bytes = 0

        async def hold(self, splice, data, *, is_outward):
            self.passed_bytes += len(data)
            if self.passed_bytes > 4_000_000:
                splice.abort()

    server = LocalServer(str(tmp_path / "state"))
    try:
        async with Breaking(server.port) as link, Client(f"127.0.0.1:{server.port}", timeout_s=60) as client:
            for number in range(12):
                await client.put(str(number), os.urandom(500_000))
            words = "snapshot", "save", str(tmp_path / "backup"), "--timeout=60s"
            endpoints = f"127.0.0.1:{link.port},127.0.0.1:{server.port}"
            outcome = await asyncio.to_thread(quorumlog, *words, endpoints=endpoints)
        assert outcome.status == 0 and link.passed_bytes > 4_000_000
    finally:
        server.stop()


def test_a_volume_can_be_restored_into(tmp_path: Path) -> None:
    """A mount point cannot be renamed or replaced, and a new file system is not empty."""
    file = str(snapshot_file(tmp_path))
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    (volume / "restoring-killed").mkdir()
    before = volume.stat().st_ino
    words = ("snapshot", "restore", file, "--data-dir", str(volume))
    assert quorumlog(*words).status == 0
    assert volume.stat().st_ino == before
    names = {each.name for each in volume.iterdir()}
    assert names == {
        "identity.json",
        "restored.json",
        "reads-etcd-variables",
        "state",
        "lost+found",
        "restoring-killed",
    }
    assert_one_line(quorumlog(*words), 2, "already exists and contains")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_restores_for_the_owner_of_the_directory(tmp_path: Path) -> None:
    """Otherwise a service with a user of its own could not read its data."""
    data_dir = tmp_path / "data"
    data_dir.mkdir()
    os.chown(data_dir, 1234, 1234)
    words = "snapshot", "restore", str(snapshot_file(tmp_path)), "--data-dir", str(data_dir)
    assert quorumlog(*words).status == 0
    assert {path.stat().st_uid for path in (data_dir, *data_dir.rglob("*"))} == {1234}


def test_a_failed_restore_leaves_the_volume_unchanged(tmp_path: Path) -> None:
    file = snapshot_file(tmp_path)
    file.write_bytes(file.read_bytes()[:-1])
    volume = tmp_path / "volume"
    volume.mkdir()
    for target in (volume, tmp_path / "new"):
        outcome = quorumlog("snapshot", "restore", str(file), "--data-dir", str(target))
        assert_one_line(outcome, 2, "not a usable snapshot")
    assert list(volume.iterdir()) == [] and not (tmp_path / "new").exists()


def test_standard_output_gets_no_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever types `save - | gzip` must not end up with a file of one line of text."""
    monkeypatch.chdir(tmp_path)
    assert_one_line(quorumlog("snapshot", "save", "-"), 2, "standard output", "./-")
    assert not list(tmp_path.iterdir())
