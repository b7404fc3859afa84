"""A stopped member: its backup has the state and all of its log, committed or not; clients may read it."""

import io
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.errors import ApiError
from kvstore.offline.stopped_member import StoppedMember
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.replica import ReadOnlyReplica
from kvstore.snapshots.restore import restore_state
from kvstore.storage.errors import StateFailed
from kvstore.store import Store
from raft import Command, DataDirectory, InitialMember, StorageError, inspect_directory
from raft.core.types import Entry, EntryKind, HardState, Membership
from raft.storage.recovery import open_log
from tests.support.kvstore.files import active_slot
from tests.support.raft.logs import SMALL, make_append, write

MEMBERS = {0xA1: InitialMember("n1", ("http://127.0.0.1:1",))}
COMMITTED, LAST = 7, 10


def put(index: int) -> bytes:
    request = PutRequest(key=b"k%02d" % index, value=b"v")
    return encode_command(CommandKind.PUT, request.SerializeToString())


def apply(path: Path, indexes: Sequence[int]) -> None:
    with closing(Store(str(path))) as store:
        store.apply([Command(index, 1, put(index)) for index in indexes], indexes[-1])


@contextmanager
def made(tmp_path: Path) -> Iterator[DataDirectory]:
    """Its log has the puts 1 to 10, of which it knows 7 to be committed. Its state has the first 4."""
    directory = DataDirectory.open(str(tmp_path / "n1"), cluster_id=0xC1, node_id=0xA1, members=MEMBERS)
    log = open_log(directory.disk, directory.log_path, directory.identity, SMALL)
    entries = [Entry(i, 1, EntryKind.COMMAND, bytes(16) + put(i)) for i in range(1, LAST + 1)]
    write(log, make_append(entries[:COMMITTED], HardState(1, 0xA1, COMMITTED)))
    write(log, make_append(entries[COMMITTED:], HardState(1, 0xA1, COMMITTED)))
    log.close()
    apply(Path(directory.state_path), range(1, 5))
    yield directory
    directory.close()


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DataDirectory]:
    with made(tmp_path) as directory:
        yield directory


def stopped(
    directory: DataDirectory, work: Path, base: bytes = b"", *, has_log: bool = True
) -> StoppedMember:
    work.mkdir()
    found = inspect_directory(directory.path, disk=directory.disk)
    return StoppedMember(found, base, str(work), has_log=has_log)


def content(path: str) -> dict[str, bytes]:
    return {str(each): each.read_bytes() for each in Path(path).rglob("*") if each.is_file()}


def test_the_whole_log_is_in_it(directory: DataDirectory, tmp_path: Path) -> None:
    before = content(directory.path)
    file = io.BytesIO()
    with closing(stopped(directory, tmp_path / "work")) as member:
        assert member.replayed == (LAST, 1, COMMITTED, False)
        member.save(file)
    assert content(directory.path) == before
    file.seek(0)
    summary = restore_state(file, len(file.getvalue()), str(tmp_path / "new"))
    assert (summary.header.raft_index, summary.header.revision) == (LAST, LAST + 1)
    assert (summary.header.cluster_id, summary.header.member_id) == (0xC1, 0xA1)


async def test_the_only_voter_serves_reads_and_refuses_writes(
    directory: DataDirectory, tmp_path: Path
) -> None:
    with closing(stopped(directory, tmp_path / "work")) as member:
        replica = ReadOnlyReplica(inspect_directory(directory.path, disk=directory.disk), member.replayed)
        await replica.read_barrier(timeout_s=1)
        assert replica.status().leader == replica.leader == replica.node_id == 0xA1
        with pytest.raises(ApiError, match="the disk of this member is full"):
            replica.propose_nowait(put(LAST + 1), timeout_s=1)


async def test_one_of_several_voters_shows_what_is_committed_and_no_linearizable_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(MEMBERS, 0xA2, InitialMember("n2", ("http://127.0.0.1:2",)))
    with made(tmp_path) as directory:
        found = inspect_directory(directory.path, disk=directory.disk)
        (tmp_path / "work").mkdir()
        work = str(tmp_path / "work")
        with closing(StoppedMember(found, b"", work, is_only_committed=True, link=os.symlink)) as member:
            assert member.store.revision == COMMITTED + 1
            replica = ReadOnlyReplica(found, member.replayed)
            assert not replica.leader and set(replica.members) == {0xA1, 0xA2}
            with pytest.raises(ApiError, match="the disk of this member is full"):
                await replica.read_barrier(timeout_s=1)


def test_a_state_that_cannot_be_read_is_made_of_the_log(directory: DataDirectory, tmp_path: Path) -> None:
    Path(active_slot(directory.state_path), "CURRENT").write_bytes(b"damaged")
    with closing(stopped(directory, tmp_path / "work")) as member:
        assert member.store.revision == LAST + 1


def test_a_lost_restored_state_is_refused(directory: DataDirectory, tmp_path: Path) -> None:
    """No log contains a restored state."""
    (Path(directory.state_path) / "active").unlink()
    with pytest.raises(StorageError, match="the state is lost"):
        stopped(directory, tmp_path / "work", base=bytes(40))


def test_a_state_of_another_cluster_is_refused(directory: DataDirectory, tmp_path: Path) -> None:
    with pytest.raises(StateFailed, match="not from this member's backup"):
        stopped(directory, tmp_path / "work", base=bytes(40))


def test_a_damaged_log_is_refused(directory: DataDirectory, tmp_path: Path) -> None:
    (segment, *_) = sorted(Path(directory.log_path).glob("*.segment"))
    with segment.open("r+b") as file:
        file.seek(200)
        file.write(b"\xff" * 8)
    with pytest.raises(StorageError, match="is corrupt at byte"):
        stopped(directory, tmp_path / "work")
    with closing(stopped(directory, tmp_path / "state alone", has_log=False)) as member:
        assert member.replayed == (4, 0, 4, True) and member.store.revision == 5
    (Path(directory.state_path) / "active").unlink()
    with pytest.raises(StorageError, match="no state"):
        stopped(directory, tmp_path / "nothing", has_log=False)


def test_a_log_that_does_not_reach_the_state_adds_nothing(directory: DataDirectory, tmp_path: Path) -> None:
    apply(Path(directory.state_path), range(5, 15))
    with closing(stopped(directory, tmp_path / "work")) as member:
        assert member.replayed == (14, 0, 14, False) and member.store.revision == 15


def test_a_log_that_a_snapshot_was_to_replace_adds_nothing(directory: DataDirectory, tmp_path: Path) -> None:
    """The state came as a snapshot at entry 4 of term 2. From there on this log belongs to another
    history."""
    directory.record_installing(4, 2, Membership(frozenset({1})))
    with closing(stopped(directory, tmp_path / "work")) as member:
        assert member.replayed == (4, 0, 4, False)


def test_after_a_loss_only_what_is_committed_joins_state_and_log(
    directory: DataDirectory, tmp_path: Path
) -> None:
    directory_of_log = Path(directory.log_path)
    log = open_log(directory.disk, directory.log_path, directory.identity, SMALL)
    more = [Entry(i, 1, EntryKind.COMMAND, bytes(16) + put(i)) for i in range(LAST + 1, LAST + 3)]
    write(log, make_append(more, HardState(1, 0xA1, COMMITTED)))
    log.close()
    apply(Path(directory.state_path), range(5, 10))
    *_, last = sorted(directory_of_log.glob("*.segment"))
    data = last.read_bytes()
    last.write_bytes(data[: len(data.rstrip(b"\0")) - 4].ljust(len(data), b"\0"))
    with closing(stopped(directory, tmp_path / "work")) as member:
        assert member.replayed == (9, 0, 9, True)
