"""A delayed batch changes no response, and is never reported as durable before it is."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import pytest

from kvstore.commands import CommandKind, encode_command
from kvstore.mvcc.keys import EVENT, LATEST
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant, PublishRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.server.requests.disk_admission import DiskAdmission, DiskLimit
from kvstore.slices import run_at_once
from kvstore.storage import plyvel
from kvstore.storage.errors import StateFailed
from kvstore.store import DELAYED_BYTES_MAX, DELAYED_ENTRIES_MAX, OVERFULL_BYTES, Store
from raft import Command
from tests.kvstore.transfer import install
from tests.support.kvstore.files import copy_state
from tests.support.kvstore.helpers import ask, compact_request, everything, put, sweep_all, until
from tests.support.kvstore.replicas import command_of


def remove(key: bytes) -> TxnRequest:
    return TxnRequest(success=[RequestOp(request_delete_range=DeleteRangeRequest(key=key))])


def begin(store: Store, *requests: Any) -> Any:
    """Return the work of applying requests as one group, as a node does it."""
    commands = [Command(i, 1, command_of(each)) for i, each in enumerate(requests, store.applied_index + 1)]
    return store.apply_sliced(commands, commands[-1].index)


def fill(store: Store, *requests: Any) -> None:
    run_at_once(begin(store, *requests))


def flush_in_a_thread(store: Store) -> int:
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(store.flush).result()


@pytest.fixture(autouse=True)
def delayed(store: Store) -> None:
    """LevelDB has the key a, but not yet the key b."""
    store.apply([put(1, b"a")], 1)
    fill(store, PutRequest(key=b"b"))
    assert batches(store) == 1


def batches(store: Store) -> int:
    return sum(store.commits.counts)


def test_a_get_finds_it_and_leaves_it_delayed(store: Store) -> None:
    fill(store, remove(b"a"))
    assert store.get_nowait(b"a") is None and store.get_nowait(b"b") is not None
    assert batches(store) == 1


async def test_a_range_finds_it(store: Store) -> None:
    assert (await ask(store, everything())).count == 2


async def test_the_next_group_finds_it(store: Store) -> None:
    fill(store, PutRequest(key=b"b"))
    assert batches(store) == 1
    assert [item.version for item in (await ask(store, everything())).kvs] == [1, 2]


async def test_a_command_that_scans_finds_it(store: Store) -> None:
    fill(store, DeleteRangeRequest(key=b"a", range_end=b"c"))
    assert (await ask(store, everything())).count == 0


def test_a_get_in_a_pause_finds_nothing_of_the_command_under_way(store: Store) -> None:
    puts = [RequestOp(request_put=PutRequest(key=b"c%d" % i, value=bytes(10_000))) for i in range(500)]
    pauses = 0
    for _ in begin(store, TxnRequest(success=puts)):
        pauses += 1
        assert store.get_nowait(b"c0") is None and store.get_nowait(b"b") is not None
    assert pauses and store.get_nowait(b"c0") is not None


def test_followers_are_told_each_change_once(store: Store) -> None:
    told: list[Any] = []
    store.feed.follow(b"", lambda changes: told.append([(each.key, each.revision) for each in changes]))
    fill(store, PutRequest(key=b"b"), PutRequest(key=b"c"))
    fill(store, remove(b"b"))
    assert told == [[(b"b", 4), (b"c", 5)], [(b"b", 6)]] and batches(store) == 1


def test_a_group_that_breaks_off_is_never_written(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    flush_in_a_thread(store)
    monkeypatch.setitem(store._interpreter._handlers, CommandKind.COMPACT, Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        fill(store, PutRequest(key=b"c"), compact_request(2))
    store.close()
    again = Store(store._path)
    assert (again.applied_index, again.get_nowait(b"c")) == (1, None)
    again.close()


async def test_the_end_of_a_lease_finds_its_keys_in_it(store: Store) -> None:
    fill(store, LeaseCommand(grant=LeaseGrant(id=1, ttl_s=9)))
    fill(store, PutRequest(key=b"c", lease=1))
    fill(store, LeaseCommand(revoke=1))
    assert [item.key for item in (await ask(store, everything())).kvs] == [b"a", b"b"]


def test_it_does_not_keep_the_log_from_being_cut_while_nothing_changes(store: Store) -> None:
    for _ in range(DELAYED_ENTRIES_MAX):
        fill(store, remove(b"missing"))
    assert flush_in_a_thread(store) > DELAYED_ENTRIES_MAX


def test_a_key_that_comes_and_goes_leaves_only_its_history(store: Store) -> None:
    fill(store, remove(b"b"), remove(b"a"))
    written = Mock()
    store._db = Mock(write_batch=lambda: written)
    store.finish_write()
    assert written.delete.call_args_list == [call(LATEST + b"a")]
    assert sum(each.args[0].startswith(EVENT) for each in written.put.call_args_list) == 3


@pytest.mark.parametrize(
    ("puts", "value"), [(100, b""), (1, bytes(DELAYED_BYTES_MAX // 20))], ids=["many", "large"]
)
def test_it_is_written_when_it_is_full(store: Store, puts: int, value: bytes) -> None:
    for group in range(20):
        request = [
            RequestOp(request_put=PutRequest(key=b"%d/%d" % (group, i), value=value)) for i in range(puts)
        ]
        for half in (request[:50], request[50:]):  # more would be applied with pauses
            fill(store, TxnRequest(success=half))
    assert 1 < batches(store) < 10


def test_a_full_one_waits_for_the_caller_and_a_much_larger_one_does_not(store: Store) -> None:
    store.write_if_full()
    fill(store, PutRequest(key=b"c", value=bytes(DELAYED_BYTES_MAX // 2)))  # it is in the event, too
    assert batches(store) == 1
    store.write_if_full()
    assert batches(store) == 2
    fill(store, PutRequest(key=b"d", value=bytes(OVERFULL_BYTES // 2)))
    assert batches(store) == 3


async def start(store: Store) -> None:
    store.start()
    await store._key_loading  # its reads would write the batch


async def test_a_full_one_is_written_without_a_further_group(store: Store) -> None:
    await start(store)
    before = batches(store)
    fill(store, PutRequest(key=b"c", value=bytes(DELAYED_BYTES_MAX // 2)))
    assert batches(store) == before
    await until(lambda: batches(store) > before)
    fill(store, PutRequest(key=b"d"))
    fill(store, PutRequest(key=b"e"))
    assert batches(store) == before + 1


async def test_a_write_that_fails_in_the_background_stops_the_store(store: Store, monkeypatch) -> None:
    await start(store)
    store.on_failure = Mock()
    fill(store, PutRequest(key=b"c", value=bytes(DELAYED_BYTES_MAX // 2)))
    monkeypatch.setattr(store._db, "write", Mock(side_effect=MemoryError))
    await until(lambda: store.on_failure.called)


def test_members_are_read_again_only_after_one_has_published(store: Store) -> None:
    assert not store.published_members()
    fill(store, PutRequest(key=b"c"))
    before = batches(store)
    assert not store.published_members()
    assert batches(store) == before
    index = store.applied_index + 1
    published = encode_command(
        CommandKind.PUBLISH, PublishRequest(member_id=7, name="n7").SerializeToString()
    )
    store.apply([Command(index, 1, published)], index)
    store.published_members()[7].name = "changed by the caller"
    assert store.published_members()[7].name == "n7"


def test_it_takes_its_room_on_a_disk_that_is_nearly_full(store: Store) -> None:
    room = DiskAdmission(store, count_members=lambda: 1, on_refusal=lambda: None)
    room.update([DiskLimit(10_000, store.written_bytes)], is_short=False)
    assert room.remaining_bytes() < 10_000


def test_it_is_written_before_space_is_reclaimed(store: Store) -> None:
    store.reclaim_soon()
    assert batches(store) == 2


def test_a_flush_in_the_thread_that_applies_includes_it(store: Store) -> None:
    assert store.flush() == 2


def test_a_flush_returns_the_index_that_a_crash_leaves(store: Store, tmp_path: Path) -> None:
    assert flush_in_a_thread(store) == 1
    again = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert (again.applied_index, again.get_nowait(b"b")) == (1, None)
    again.close()


def test_a_regular_end_keeps_it(store: Store) -> None:
    flush_in_a_thread(store)
    store.close()
    again = Store(store._path)
    assert again.applied_index == 2 and again.get_nowait(b"b") is not None
    again.close()


def test_history_is_removed_only_after_its_compaction_is_written(store: Store, tmp_path: Path) -> None:
    fill(store, compact_request(3))
    sweep_all(store)
    flush_in_a_thread(store)
    again = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert again.compact_revision == 3
    again.close()


def test_it_does_not_get_into_the_state_of_another_member(store: Store, other: Store) -> None:
    other.apply([put(9, b"c")], 9)
    install(store, other)
    assert (store.get_nowait(b"b"), store.flush()) == (None, 9)


def test_a_write_that_fails_late_ends_the_store(store: Store) -> None:
    class Full:
        def write_batch(self) -> None:
            raise plyvel.IOError("no space")

    failures: list[Exception] = []
    store.on_failure, store._db = failures.append, Full()
    for use in (store.finish_write, lambda: store.get_nowait(b"b")):
        with pytest.raises(StateFailed):
            use()
    assert len(failures) == 1
