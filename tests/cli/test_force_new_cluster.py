"""`quorumlog force-new-cluster`: a member continues alone after all others are lost, and no write is lost
on the way."""

import asyncio
import json
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.pb.rpc_pb2 import PutRequest
from quorumlog_cli.main import main
from quorumlog_server.backup import new_cluster, restore
from quorumlog_server.backup.report import BUMP_WITHOUT_CLOCK
from quorumlog_server.backup.stopped_member import stopped_member
from quorumlog_server.files.interrupted import unfinished
from quorumlog_server.files.restored_note import read_recovery
from quorumlog_server.ids import cluster_id, member_id
from quorumlog_server.member.data_directory import open_directory
from raft import DataDirectory, InitialMember, StorageError, WrongIdentity, inspect_directory
from raft.core.types import Entry, EntryKind, HardState, Membership
from raft.runtime.membership.members import encode_details
from raft.storage.recovery import open_log
from tests.cli.helpers import assert_one_line, quorumlog
from tests.support.members import config
from tests.support.raft.logs import SMALL, change, make_append, write

URLS = {f"n{i}": (f"http://127.0.0.1:{i}",) for i in (1, 2, 3)}
MEMBERS = {member_id(urls, "token"): InitialMember(name, urls) for name, urls in URLS.items()}
OWN_ID = member_id(URLS["n1"], "token")
OLD_ID = cluster_id(list(MEMBERS))
PUTS, COMMITTED = 9, 6


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """The directory of a killed member of three. Its log has 9 writes, and it knew that 6 of them were
    committed."""
    path = tmp_path / "n1.data"
    directory = DataDirectory.open(str(path), cluster_id=OLD_ID, node_id=OWN_ID, members=MEMBERS)
    log = open_log(directory.disk, directory.log_path, directory.identity, SMALL)
    entries = []
    for index in range(1, PUTS + 1):
        request = PutRequest(key=b"k%d" % index, value=b"v").SerializeToString()
        command = bytes(16) + encode_command(CommandKind.PUT, request)
        entries.append(Entry(index, 1, EntryKind.COMMAND, command))
    write(log, make_append(entries, HardState(1, OWN_ID, COMMITTED)))
    log.close()
    directory.remember_incarnation(0xB2, 7)
    directory.begin_start(1)
    directory.close()
    return path


def force(data_dir: Path, *more: str) -> Any:
    return quorumlog("force-new-cluster", "--data-dir", str(data_dir), *more)


def files(path: Path) -> dict[str, bytes]:
    return {str(each.relative_to(path)): each.read_bytes() for each in path.rglob("*") if each.is_file()}


def is_new(data_dir: Path) -> bool:
    """Return whether there is a complete new member with all writes and nothing else from the old
    cluster."""
    directory = inspect_directory(str(data_dir)).directory
    if directory is None or directory.identity.cluster_id == OLD_ID:
        return False
    assert [member.name for member in directory.members.values()] == ["n1"]
    assert not directory.incarnations and not directory.starts.own and not (data_dir / "log").exists()
    with stopped_member(str(data_dir), "look-", str(data_dir.parent)) as stopped:
        assert stopped.member.store.revision >= PUTS + 1 + BUMP_WITHOUT_CLOCK
        assert stopped.member.store.get_nowait(b"k%d" % PUTS) is not None
    return True


def test_the_new_member_has_the_whole_log_and_the_old_data_is_kept(data_dir: Path) -> None:
    before = files(data_dir)
    outcome = force(data_dir, "--yes", "-o", "json")
    assert outcome.status == 0, outcome
    told = json.loads(outcome.stdout)
    assert (told["name"], told["old_revision"]) == ("n1", PUTS + 1)
    assert told["revision"] == PUTS + 1 + told["bump_revision"]
    assert (told["may_lack_acknowledged_writes"], told["suspended_ack_policy"]) == (True, None)
    assert (told["last_index"], told["committed_index"], told["uncommitted"]) == (PUTS, COMMITTED, 3)
    assert is_new(data_dir)
    kept = files(Path(told["old_data"]))
    assert {name: kept.get(name) for name in before if name != "LOCK"} == {
        name: data for name, data in before.items() if name != "LOCK"
    }
    # It is still a data directory, so a backup works.
    with stopped_member(told["old_data"], "look-", str(data_dir.parent)) as stopped:
        assert stopped.member.store.revision == PUTS + 1


def test_it_warns_of_a_full_disk_and_continues(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(restore, "free_bytes", lambda _: 0)
    assert main(["force-new-cluster", "--data-dir", str(data_dir), "--yes", "-o", "json"]) == 0
    said = capsys.readouterr()
    assert "warning: the restored state needs up to" in said.err and json.loads(said.out)["name"] == "n1"
    assert is_new(data_dir)


async def test_it_starts_with_the_flags_that_it_had(data_dir: Path) -> None:
    assert force(data_dir, "--yes").status == 0
    directory = await open_directory(config(data_dir, "n1", *URLS["n1"], words="token"), asyncio.Event())
    assert directory is not None and len(directory.members) == 1
    directory.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_the_new_files_keep_their_owner(data_dir: Path) -> None:
    for path in (data_dir, *data_dir.rglob("*")):
        os.chown(path, 1234, 1234)
    assert force(data_dir, "--yes").status == 0
    assert {path.stat().st_uid for path in (data_dir, *data_dir.rglob("*"))} == {1234}


def append(data_dir: Path, membership: Membership) -> None:
    """Append an uncommitted configuration to the log."""
    with closing(DataDirectory.open(str(data_dir))) as directory:
        log = open_log(directory.disk, directory.log_path, directory.identity, SMALL)
        write(log, make_append([change(PUTS + 1, 1, membership)], HardState(1, OWN_ID, COMMITTED)))
        log.close()


def test_a_member_that_waits_for_a_mistyped_one_goes_on_alone(data_dir: Path) -> None:
    """The addition cannot be undone, because that would need the missing member."""
    urls = {OWN_ID: ("http://127.0.0.1:9",), 0xB2: ("http://mistyped:1",)}
    details = tuple((node_id, encode_details(urls[node_id])) for node_id in sorted(urls))
    append(data_dir, Membership(voters=frozenset(urls), details=details))
    assert force(data_dir, "--yes").status == 0
    directory = inspect_directory(str(data_dir)).directory
    assert directory is not None
    assert list(directory.members.values()) == [("n1", urls[OWN_ID])], "it has its present address"


def test_a_removed_member_does_not_become_a_cluster_by_mistake(data_dir: Path) -> None:
    with closing(DataDirectory.open(str(data_dir))) as directory:
        directory.record_removed()
    assert_one_line(force(data_dir, "--yes"), 1, "was removed from its cluster", "snapshot save --data-dir")


def test_a_log_on_a_disk_of_its_own_cannot_be_moved(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the command noticed this later, neither the old member nor the new one would work."""
    before = files(data_dir)
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(data_dir / "log"))
    with (
        stopped_member(str(data_dir), new_cluster.WORK_PREFIX, str(data_dir)) as stopped,
        pytest.raises(StorageError, match="log is a mount point"),
    ):
        new_cluster.prepare(stopped, BUMP_WITHOUT_CLOCK)
    assert files(data_dir).keys() == before.keys()


def test_two_survivors_become_two_clusters(data_dir: Path) -> None:
    twin = data_dir.with_name("twin.data")
    shutil.copytree(data_dir, twin)
    ids = set()
    for path in (data_dir, twin):
        assert force(path, "--yes").status == 0
        directory = inspect_directory(str(path)).directory
        assert directory is not None
        ids.add(directory.identity.cluster_id)
    assert len(ids) == 2 and OLD_ID not in ids


def test_what_is_refused_changes_nothing(data_dir: Path) -> None:
    before = files(data_dir)
    assert_one_line(force(data_dir), 2, "needs confirmation", "--yes")
    directory = DataDirectory.open(str(data_dir))
    assert_one_line(force(data_dir, "--yes"), 1, "nothing was changed", f"process {os.getpid()} is using")
    directory.close()
    for path in (data_dir.parent, data_dir.parent / "missing"):
        assert_one_line(force(path, "--yes"), 1, "is not the data directory of a member")
    assert not (data_dir.parent / "missing").exists()
    after = files(data_dir)
    assert {**after, "LOCK": b""} == {**before, "LOCK": b""}


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_each_crash_leaves_the_old_member_or_none_or_the_new_one(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is never an empty one, which a supervisor would start. The same command then completes the
    work."""
    outcomes = []
    while True:
        path = data_dir.with_name(f"{len(outcomes)}.data")
        shutil.copytree(data_dir, path)
        if not is_killed(path, len(outcomes), monkeypatch):
            break
        outcomes.append(found_by_a_start(path))
        assert force(path, "--yes").status == 0
        assert is_new(path)
    assert outcomes[0] == "old" and set(outcomes[1:]) == {"refused"} and len(outcomes) > 5, outcomes


def test_after_a_crash_the_message_says_how_to_continue(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert is_killed(data_dir, 1, monkeypatch)
    backup = str(data_dir.with_name("n1.snap"))
    for command in (("doctor",), ("wal", "verify"), ("snapshot", "save", backup, "--data-dir")):
        outcome = quorumlog(*command, str(data_dir))
        assert outcome.status == 1, outcome
        assert f"quorumlog force-new-cluster --data-dir {data_dir}" in outcome.text + outcome.stderr
        assert "remove this member" not in outcome.text, "it may be the only one that has the data"


def is_killed(path: Path, step: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run the command, but stop it before rename number `step` of those that affect a start. Return False
    if there are fewer."""
    rename = os.rename
    steps = iter(range(step))

    def until_killed(source: str, target: str) -> None:
        if str(path) in (os.path.dirname(source), os.path.dirname(target)) and next(steps, None) is None:
            raise Killed
        rename(source, target)

    with (
        stopped_member(str(path), new_cluster.WORK_PREFIX, str(path)) as stopped,
        monkeypatch.context() as patch,
    ):
        patch.setattr(os, "rename", until_killed)
        try:
            kept, _ = new_cluster.prepare(stopped, BUMP_WITHOUT_CLOCK)
            new_cluster.finish(str(path), kept)
        except Killed:
            return True
    return False


def found_by_a_start(path: Path) -> str:
    """Open the directory and the log as `serve` does. `serve` also says what to do after an interruption."""
    found = _found_by_a_start(path)
    assert (unfinished(str(path)) is not None) == (found == "refused")
    return found


def _found_by_a_start(path: Path) -> str:
    try:
        directory = DataDirectory.open(str(path))
    except WrongIdentity:
        return "begins empty"
    except StorageError:
        return "refused"
    try:
        open_log(directory.disk, directory.log_path, directory.identity, SMALL).close()
    except StorageError:
        return "refused"
    finally:
        directory.close()
    return "old" if directory.identity.cluster_id == OLD_ID else "new"


def test_the_bump_can_be_chosen(data_dir: Path) -> None:
    assert_one_line(force(data_dir, "--yes", "--bump-revision", str(2**62)), 2, "--bump-revision")
    assert f"at revision {PUTS + 1001}\n" in force(data_dir, "--yes", "--bump-revision", "1000").text


def test_a_backup_of_a_stopped_member_knows_that_there_was_no_policy(data_dir: Path) -> None:
    backup, restored = (str(data_dir.with_name(name)) for name in ("n1.snap", "restored"))
    assert quorumlog("snapshot", "save", backup, "--data-dir", str(data_dir)).status == 0
    outcome = quorumlog("snapshot", "restore", backup, "--data-dir", restored)
    assert "ack policy was off" in outcome.text and "are missing" in outcome.text
    assert read_recovery(restored) is None
