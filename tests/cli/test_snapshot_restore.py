"""What `snapshot restore` does to revisions and to the ack policy."""

import hashlib
import io
import re
import time
from contextlib import closing

import pytest

from kvstore.mvcc.keys import FORMAT, META_ACK_POLICY
from kvstore.snapshots.backup import SnapshotHeader, SnapshotReader, snapshot_pieces
from kvstore.store import Store
from quorumlog_server.files.restored_note import read_base, read_labels, read_recovery
from raft import DataDirectory
from tests.cli.backups import snapshot_file
from tests.cli.helpers import assert_one_line, quorumlog
from tests.support.kvstore.etcd_files import sample

THREE = "--initial-cluster=" + ",".join(f"n{n}=http://127.0.0.1:{n}" for n in (1, 2, 3))


@pytest.fixture(params=["backup", "etcd"])
def file(request, tmp_path):
    if request.param == "backup":
        return snapshot_file(tmp_path, time_ms=int(time.time() * 1000))
    (tmp_path / "etcd.db").write_bytes(sample())
    return tmp_path / "etcd.db"


def restore(file, name, *flags):
    return quorumlog("snapshot", "restore", str(file), f"--data-dir={file.parent / name}", *flags)


def revision_in(data_dir):
    with closing(Store(str(data_dir / "state"), base=read_base(str(data_dir)))) as store:
        return store.revision


def test_each_restore_of_a_file_has_higher_revisions_and_another_cluster(file, tmp_path):
    assert [restore(file, name).status for name in "ab"] == [0, 0]
    assert 10**12 < revision_in(tmp_path / "a") < revision_in(tmp_path / "b") - 1000
    assert read_base(str(tmp_path / "a")) != read_base(str(tmp_path / "b"))


def test_several_members_are_refused_until_they_have_the_printed_flag(file, tmp_path):
    refused = restore(file, "n1", "--name=n1", THREE)
    assert_one_line(refused, 2, "nothing was restored")
    assert not (tmp_path / "n1").exists()
    flag = re.search(r"--bump-revision \d+", refused.stderr)[0].split()
    assert [restore(file, name, f"--name={name}", THREE, *flag).status for name in ("n1", "n2")] == [0, 0]
    assert revision_in(tmp_path / "n1") == revision_in(tmp_path / "n2") > 10**12


def test_a_planned_move_keeps_its_revisions(file, tmp_path):
    assert restore(file, "n1", "--name=n1", THREE, "--bump-revision=0").status == 0
    assert revision_in(tmp_path / "n1") in (4, 40)


def test_a_clock_before_the_backup_is_refused(tmp_path):
    file = snapshot_file(tmp_path, time_ms=int(time.time() + 3600) * 1000)
    assert_one_line(restore(file, "new"), 2, "Set the clock", "--bump-revision")
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("policy", "said"), [("", "was off"), ("--replicas 3", "it was `--replicas 3`"), (None, "does not say")]
)
def test_only_a_policy_that_may_have_been_on_is_left_to_decide(tmp_path, policy, said):
    outcome = restore(snapshot_file(tmp_path, ack_policy=policy), "new")
    assert said in outcome.text
    recovery = read_recovery(str(tmp_path / "new"))
    assert recovery is None if policy == "" else recovery.policy == (policy or "")


def test_a_policy_that_an_old_release_has_copied_from_another_cluster_is_not_believed():
    pieces = b"".join(
        snapshot_pieces(SnapshotHeader(FORMAT, 2, 1, 1, 1, 1, -1, 0), [[(META_ACK_POLICY, b"1 ")]])
    )
    data = pieces + hashlib.sha256(pieces).digest()
    reader = SnapshotReader(io.BytesIO(data), len(data))
    assert list(reader.chunks()) == [[]] and reader.summary.ack_policy is None


@pytest.mark.slow
def test_replace_keeps_the_old_data_and_does_each_restore_once(tmp_path):
    def replace(file, bump: int):
        return restore(file, "new", "--config-file", str(settings), "--bump-revision", str(bump), "--replace")

    def kept() -> list[str]:
        return sorted(path.parent.name for path in data.glob("*/identity.json"))

    file, data = snapshot_file(tmp_path, labels='{"default": {"zone": "a"}}'), tmp_path / "new"
    (settings := tmp_path / "quorumlog.toml").write_text("")
    assert "revision 11" in replace(file, 7).text and read_labels(str(data)) == (("zone", "a"),)
    assert "already taken place" in replace(file, 7).text and not kept()
    identity = (data / "identity.json").read_bytes()

    (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
    assert_one_line(replace(tmp_path / "cut", 8), 2, "not a usable snapshot")
    with closing(DataDirectory.open(str(data))):  # its member is running
        assert replace(file, 8).status != 0
    assert not kept() and (data / "identity.json").read_bytes() == identity

    assert replace(file, 8).status == replace(file, 9).status == 0
    assert kept() == ["old-cluster-1", "old-cluster-2"]
    assert (data / "old-cluster-1/identity.json").read_bytes() == identity
