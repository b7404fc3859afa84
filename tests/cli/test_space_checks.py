"""Restores say beforehand what space they need."""

from contextlib import closing

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store import Store
from kvstore.tasks.space import SpaceLimits
from quorumlog_cli.cluster import operations, probe
from quorumlog_cli.main import main
from quorumlog_server.backup import restore
from tests.cli.helpers import quorumlog
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.value_files import with_value_files


@pytest.fixture
async def backup(tmp_path):
    """A backup of format 5, with 1 MB of large values."""
    with closing(Store(str(tmp_path / "store"))) as store:
        fill(with_value_files(store), *(PutRequest(key=b"%d" % i, value=bytes(100_000)) for i in range(10)))
        (tmp_path / "backup").write_bytes(b"".join([piece async for piece in store.backup(1, 1, 1)]))
    return tmp_path / "backup"


@pytest.mark.parametrize(
    ("limits", "copies", "warning"),
    [
        (SpaceLimits(1_900_000, 1_100_000), 1, None),
        (SpaceLimits(2_100_000), 1, "The disk has 3.0 MB free, of which 2.1 MB must stay free"),
        (SpaceLimits(0), 3, "for each of 3 members. The disk has 3.0 MB free"),
        (SpaceLimits(0, 900_000), 1, "reaches 0.9 MB: raise --quota-backend-bytes"),
    ],
)
def test_a_restore_is_measured_against_the_disk_and_the_quota(backup, monkeypatch, limits, copies, warning):
    monkeypatch.setattr(restore, "free_bytes", lambda _: 3_000_000)
    with backup.open("rb") as file:
        found = restore.space_warnings(file, str(backup.parent / "not" / "yet"), limits, copies=copies)
        assert file.tell() == 0
    assert [warning in each and "at least 1.0 MB" in each for each in found] == ([True] if warning else [])


def test_a_restore_that_exceeds_the_quota_warns_and_continues(backup, tmp_path):
    flags = f"--data-dir={tmp_path / 'new'}", "--quota-backend-bytes=500000"
    outcome = quorumlog("snapshot", "restore", str(backup), *flags)
    assert outcome.status == 0 and "raise --quota-backend-bytes" in outcome.stderr


def test_the_restore_of_a_local_cluster_warns_and_continues(backup, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("QUORUMLOG_CLUSTER_DIR", str(tmp_path / "cluster"))
    monkeypatch.setattr(restore, "free_bytes", lambda _: 2_000_000)
    for name in ("check_ports", "start"):
        monkeypatch.setattr(operations, name, lambda *_: None)
    monkeypatch.setattr(probe, "may_have_key", lambda *_: False)
    assert main(["cluster", "restore", "--bump-revision", "0", str(backup)]) == 0
    warning, restored, *_ = capsys.readouterr().out.splitlines()
    assert warning.endswith("at least 1.0 MB for each of 3 members. The disk has 2.0 MB free")
    assert restored.endswith("revision 11")
