"""A salvage saves exactly the current values that are intact, and lists all others."""

import io
import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc.keys import unpack_header
from kvstore.offline import salvage
from kvstore.offline.salvage import Losses
from kvstore.offline.stopped_member import StoppedMember
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import FormatCommand, LeaseCommand
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.snapshots.restore import restore_state
from kvstore.store import Store, open_or_rebuild
from raft import Command, DataDirectory, InitialMember, StorageError, inspect_directory
from raft.core.types import Entry, EntryKind, HardState
from raft.storage.recovery import open_log
from tests.support.kvstore.files import flip, tables
from tests.support.kvstore.helpers import compact_request, fill, sweep_all
from tests.support.kvstore.replicas import command_of
from tests.support.kvstore.value_files import damage, value_files
from tests.support.raft.logs import make_append, write

MEMBERS = {1: InitialMember("n1", ("http://127.0.0.1:1",))}
LEASE = 7
OLD = Random("old").randbytes(2000)
LARGE = {b"large%d" % number: Random(number).randbytes(2000) for number in range(4)}
SMALL_VALUES = {b"small%03d" % number: Random(f"small {number}").randbytes(300) for number in range(200)}
REQUESTS = [
    FormatCommand(),
    LeaseCommand(grant={"id": LEASE, "ttl_s": 60}),
    AuthCommand(role_add={"name": "reader"}),
    PutRequest(key=b"large0", value=OLD),
    *(PutRequest(key=key, value=value, lease=LEASE) for key, value in LARGE.items()),
    *(PutRequest(key=key, value=value) for key, value in SMALL_VALUES.items()),
    DeleteRangeRequest(key=b"small100"),
]
BASE = b"base"


class Member:
    """A stopped member with REQUESTS in its state. Unless `has_whole_log`, only the state has their effect,
    as after a restore."""

    def __init__(self, path: Path, *unflushed, has_whole_log=False):
        self.path, self.base = path, b"" if has_whole_log else BASE
        requests = [*REQUESTS, *unflushed]
        with closing(DataDirectory.open(str(path / "n1"), cluster_id=1, node_id=1, members=MEMBERS)) as made:
            self.data, self.state = made.path, made.state_path
            log = open_log(made.disk, made.log_path, made.identity)
            commands = enumerate(map(command_of, requests), 1)
            entries = [Entry(index, 1, EntryKind.COMMAND, bytes(16) + data) for index, data in commands]
            write(log, make_append(entries, HardState(1, 1, len(entries))))
            log.close()
        with closing(Store(self.state)) as store:
            store.apply(
                [Command(at, 1, command_of(each)) for at, each in enumerate(REQUESTS, 1)], len(REQUESTS)
            )
            if self.base:
                store._db.put(b"mbase", self.base)
            self.files = value_files(store)

    async def expected(self, *requests):
        with closing(Store(str(self.path / "intact"))) as store:
            fill(store, *REQUESTS, *requests)
            return dict(await store.scan(b"", b"\xff"))

    async def salvage(self, name="work", **options):
        """Return the keys of a state that was restored from a salvage, and the losses."""
        (work := self.path / name).mkdir()
        before = self.content()
        found = inspect_directory(self.data)
        with closing(StoppedMember(found, self.base, str(work), salvages=True, **options)) as member:
            backup = b"".join([piece async for piece in member.store.backup(1, 1, 1)])
        assert self.content() == before
        restore_state(io.BytesIO(backup), len(backup), str(work / "restored"))
        with closing(Store(str(work / "restored"))) as store:
            keys = dict(await store.scan(b"", b"\xff"))
            assert await store.leased_keys(LEASE) == sorted(keys.keys() & LARGE.keys())
            assert store.leases.get(LEASE) and store.auth.record
            with pytest.raises(ApiError, match="compacted"):
                await store.events_after(store.revision - 1, bool)
            fill(store, *(PutRequest(key=key) for key in keys))
            fill(store, compact_request(store.revision))
            sweep_all(store)
        return keys, member.losses

    def content(self):
        return {path: path.read_bytes() for path in Path(self.data).rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["active", "marked", "not named", "named damaged"])
async def test_a_damaged_value_costs_its_key_and_an_old_version_nothing(tmp_path, place):
    later = PutRequest(key=b"later")
    member = Member(tmp_path, later)
    damage(member.state, OLD)
    damage(member.state, LARGE[b"large2"])
    if place != "active":
        (member.files[0].parent / "CORRUPT").touch()
    if place == "not named":
        Path(member.state, "active").write_bytes(b"?")
    if place == "named damaged":
        member.files[0].parent.rename(tmp_path / "damaged")
        Store.wipe(member.state)
        Store(member.state, base=BASE).close()
        (tmp_path / "damaged").rename(Path(member.state, "damaged"))
    open_or_rebuild(member.state, base=BASE).close()
    expected = await member.expected(later)
    revision = unpack_header(expected.pop(b"large2"))[1]
    assert await member.salvage() == (expected, Losses(keys=[(b"large2", revision)]))


async def test_a_restored_member_that_has_lost_its_note_is_not_rebuilt_from_its_log(tmp_path):
    member = Member(tmp_path)
    member.base = b""
    with pytest.raises(StorageError, match=r"restored\.json"):
        await member.salvage()


async def test_a_lost_file_costs_its_values(tmp_path):
    member = Member(tmp_path)
    member.files[0].unlink()
    keys, losses = await member.salvage(has_log=False)
    assert [lost.key for lost in losses.keys] == [*LARGE] and len(keys) == len(SMALL_VALUES) - 1


async def test_a_whole_log_loses_nothing(tmp_path):
    member = Member(tmp_path, has_whole_log=True)
    damage(member.state, LARGE[b"large2"])
    assert await member.salvage() == (await member.expected(), Losses())


async def test_the_replay_ends_before_a_write_that_needs_a_lost_value(tmp_path):
    before = PutRequest(key=b"before")
    needing = TxnRequest(success=[{"request_put": {"key": b"large2", "ignore_value": True}}])
    member = Member(tmp_path, before, needing, PutRequest(key=b"after"))
    damage(member.state, LARGE[b"large2"])
    keys, losses = await member.salvage()
    assert keys.keys() == (await member.expected(before)).keys() - {b"large2"}
    assert losses.first_entry == len(REQUESTS) + 2


@pytest.mark.slow
async def test_one_corrupt_block_loses_no_key_since_each_is_stored_twice(tmp_path):
    member = Member(tmp_path)
    expected, [table] = await member.expected(), tables(member.state)
    saved = 0
    for offset in range(100, os.path.getsize(table) - 2000, 8000):
        flip(table, offset)
        try:
            assert await member.salvage(str(offset)) == (expected, Losses())
            saved += 1
        except StorageError as error:  # the block with the metadata
            assert "the state's metadata" in str(error)
        flip(table, offset)
    assert saved >= 14


async def test_keys_that_are_damaged_in_both_places_are_listed(tmp_path):
    member = Member(tmp_path)
    damage(member.state, SMALL_VALUES[b"small050"])
    expected = await member.expected()
    keys, losses = await member.salvage()
    lost = {each.key for each in losses.keys}
    assert b"small050" in lost and len(lost) < 30 and not losses.ranges
    assert keys == {key: stored for key, stored in expected.items() if key not in lost}


async def test_a_corrupt_block_does_not_uncover_an_outdated_version(tmp_path):
    member = Member(tmp_path)
    newer = PutRequest(key=b"small050", value=Random("new").randbytes(300))
    fillers = [PutRequest(key=b"a%03d" % number, value=os.urandom(300)) for number in range(60)]
    fillers += [PutRequest(key=b"z%03d" % number, value=os.urandom(900)) for number in range(60)]
    with closing(Store(member.state)) as store:
        fill(store, *fillers, newer, DeleteRangeRequest(key=b"small051"))
    table = Path(tables(member.state)[-1])
    flip(str(table), table.read_bytes().index(newer.value[100:132]))
    expected = await member.expected(*fillers, newer, DeleteRangeRequest(key=b"small051"))
    assert await member.salvage(has_log=False) == (expected, Losses())


async def test_a_range_is_listed_if_its_history_is_hidden_too(tmp_path, monkeypatch):
    def corrupt(*_):
        raise salvage.plyvel.CorruptionError("block checksum mismatch")

    member = Member(tmp_path)
    damage(member.state, SMALL_VALUES[b"small050"])
    monkeypatch.setattr(salvage, "alive_at", corrupt)
    keys, losses = await member.salvage()
    [(start, end)] = losses.ranges
    assert start <= b"small050" < end
    assert keys == {
        key: stored for key, stored in (await member.expected()).items() if not start <= key < end
    }
