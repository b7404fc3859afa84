"""Compaction of history: when it takes effect, that its removal is invisible, and how much it does at a time.

test_store_against_model.py has these steps in any order.
"""

import asyncio
import itertools
import os
from bisect import bisect_left
from collections import Counter
from pathlib import Path

import grpc
import pytest

from kvstore.errors import ApiError
from kvstore.mvcc import compaction
from kvstore.mvcc.keys import EVENT, EVENT_END, INDEX, INDEX_END, LATEST, pack_revision
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from kvstore.storage import sweeper
from kvstore.storage.errors import StateFailed
from kvstore.storage.sweep_pace import TURN_SLICES_MAX
from kvstore.store import Store
from raft import Command
from tests.support.kvstore.files import copy_state
from tests.support.kvstore.helpers import (
    DEADLINE_S,
    ask,
    compact_request,
    everything,
    fill,
    until,
    until_swept,
    write_history,
)
from tests.support.kvstore.replicas import LocalServer, command_of
from tests.support.kvstore.rpc import Client


def records(store: Store) -> int:
    ranges = ((EVENT, EVENT_END), (INDEX, INDEX_END))
    return sum(sum(1 for _ in store._db.iterator(start=a, stop=b, include_value=False)) for a, b in ranges)


def refused(results: list[object]) -> str:
    [result] = results
    assert isinstance(result, ApiError)
    return result.message


def test_compactions_of_past_and_future_revisions_are_refused(store: Store) -> None:
    assert store.compact_revision == -1
    fill(store, *(PutRequest(key=b"a") for _ in range(9)))
    assert "compacted" in refused(fill(store, compact_request(-1)))
    assert fill(store, compact_request(0)) == [10]  # as etcd: there is nothing there
    assert "future" in refused(fill(store, compact_request(11)))
    assert fill(store, compact_request(5)) == [10]
    assert "compacted" in refused(fill(store, compact_request(5)))
    assert fill(store, PutRequest(key=b"a"), compact_request(11)) == [11, 11]  # of the same group
    assert (store.compact_revision, store.revision) == (11, 11)


async def test_reads_at_every_moment_of_a_removal(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 20)
    bound = write_history(store)
    requests = [everything(revision=r) for r in range(bound, store.revision + 1, 7)]
    requests += [RangeRequest(key=b"00003", revision=r) for r in (bound, store.revision)]
    before = [await ask(store, request) for request in requests]
    fill(store, compact_request(bound))
    below = everything(revision=bound - 1)
    slices = 0
    while not store.is_swept:
        for request, expected in zip(requests, before, strict=True):
            assert await ask(store, request) == expected
        with pytest.raises(ApiError, match="mvcc: required revision has been compacted"):
            await ask(store, below)
        store.sweep_slice()
        slices += 1
    assert slices > 10
    assert [await ask(store, request) for request in requests] == before


async def test_members_hash_alike_however_far_each_has_removed(store: Store, tmp_path: Path) -> None:
    """One of three members has removed nothing, one has begun, one is done. A change in any of them shows."""
    others = [Store(str(tmp_path / name)) for name in ("begun", "done")]
    bound = 0
    for each in (store, *others):
        bound = write_history(each)
        fill(each, compact_request(bound))
    others[0].sweep_slice()
    while not others[1].is_swept:
        others[1].sweep_slice()
    assert not store.is_swept and not others[0].is_swept
    assert records(store) > records(others[0]) > records(others[1])
    for revision in (0, bound, bound + 1, bound + 7, store.revision):
        found = [await each.hash_revisions(revision) for each in (store, *others)]
        assert found[0] == found[1] == found[2]
        assert found[0][2] == bound
    everywhere = [await each.hash_all() for each in (store, *others)]
    assert everywhere[0] == everywhere[1] == everywhere[2]
    fill(store, PutRequest(key=b"x"))
    fill(others[1], PutRequest(key=b"y"))
    assert (await store.hash_revisions(0))[0] != (await others[1].hash_revisions(0))[0]
    for other in others:
        other.close()


async def test_a_hash_shows_a_kept_version_that_is_lost(store: Store, tmp_path: Path) -> None:
    other = Store(str(tmp_path / "other"))
    for each in (store, other):
        fill(each, PutRequest(key=b"a"), PutRequest(key=b"b"), PutRequest(key=b"b"), compact_request(3))
    while not other.is_swept:
        other.sweep_slice()
    with other._db.write_batch() as batch:
        for record, _ in list(other._db.iterator(start=EVENT, stop=EVENT_END))[:1]:
            batch.delete(record)
    assert (await store.hash_revisions(0))[0] != (await other.hash_revisions(0))[0]
    other.close()


async def test_a_removal_continues_after_a_crash_and_after_a_stop(store: Store, tmp_path: Path) -> None:
    bound = write_history(store)
    fill(store, compact_request(bound))
    store.sweep_slice()
    store.flush()
    middle = records(store)
    store.sweep_slice()
    crashed = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert records(crashed) == middle and not crashed.is_swept  # the second slice was not flushed
    crashed.start()
    await until_swept(crashed)
    path = crashed._path
    crashed.close()
    again = Store(path)
    while not store.is_swept:
        store.sweep_slice()
    assert again.is_swept and records(again) == records(store) < middle
    again.close()


def test_the_revision_outlives_the_compaction_of_its_delete(store: Store, tmp_path: Path) -> None:
    """etcd before 3.5.14 could restart at the revision of the newest record that was left."""
    fill(store, PutRequest(key=b"a"), DeleteRangeRequest(key=b"a"), compact_request(3))
    while not store.is_swept:
        store.sweep_slice()
    store.flush()
    crashed = Store(copy_state(store._path, str(tmp_path / "crashed")))
    assert (crashed.revision, crashed.compact_revision) == (3, 3)
    crashed.close()


@pytest.mark.slow
async def test_many_versions_in_small_slices(store: Store) -> None:
    """Counted, not timed: each slice reads and deletes a limited amount, and the event loop runs after a few
    of them. Writes in between are neither delayed nor lost."""
    for first in range(0, 20_000, 1000):
        fill(
            store, *(PutRequest(key=b"%04d" % (i % 500), value=bytes(20)) for i in range(first, first + 1000))
        )
    bound = store.revision
    work: list[compaction.SweptSlice] = []
    turns: list[int] = []
    turn = 0
    do_slice = store.sweep_slice

    def counted() -> compaction.SweptSlice:
        work.append(do_slice())
        turns.append(turn)
        return work[-1]

    store._sweeper._sweep_slice = counted
    store.start()
    fill(store, compact_request(bound))
    async with asyncio.timeout(DEADLINE_S):
        while not store.is_swept:
            await asyncio.sleep(0)
            turn += 1
            if not turn % 50:
                fill(store, PutRequest(key=b"other"))
    assert max(each.events for each in work) <= 512
    assert max(len(each.removed) for each in work) <= 256
    assert max(Counter(turns).values()) <= TURN_SLICES_MAX
    found = await ask(store, everything(revision=bound))
    assert found.count == len(found.kvs) == 500 and {kv.version for kv in found.kvs} == {40}
    assert records(store) == 2 * (500 + store.revision - bound)


async def test_a_turn_that_begins_late_has_more_slices(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a busy loop would run one slice for any number of writes."""
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 1)
    fill(store, *[PutRequest(key=b"a")] * 100, compact_request(101))
    slices, do_slice, waited_s = [], store.sweep_slice, 0.0
    monkeypatch.setattr(sweeper, "perf_counter", lambda: waited_s + 0.0003 * len(slices))
    store._sweeper._sweep_slice = lambda: slices.append(None) or do_slice()
    store.start()

    def slices_after(wait_s: float) -> int:
        nonlocal waited_s
        waited_s, before = waited_s + wait_s, len(slices)
        store._sweeper._timer.cancel()
        store._sweeper._run_turn()
        return len(slices) - before

    assert [slices_after(each) for each in (0.0, 0.001, 0.009, 0.1)] == [1, 1, 7, 14]


def test_a_slice_is_bounded_by_bytes_too(store: Store) -> None:
    fill(store, *(PutRequest(key=b"a", value=bytes(100_000)) for _ in range(9)), compact_request(10))
    assert store.sweep_slice().events == 3


def test_a_deleted_value_counts_with_its_own_size(store: Store) -> None:
    """The sweeper uses these sizes to decide whether to reclaim space. Without them it never would."""
    fill(store, PutRequest(key=b"a", value=bytes(100_000)), DeleteRangeRequest(key=b"a"), compact_request(3))
    while not store.is_swept:
        done = store.sweep_slice()
    assert done.value_bytes > 100_000


def test_keys_that_nobody_writes_cost_a_compaction_nothing(store: Store) -> None:
    fill(store, *(PutRequest(key=b"%05d" % i) for i in range(1000)), compact_request(1001))
    while not store.is_swept:
        store.sweep_slice()
    fill(store, PutRequest(key=b"00000"), compact_request(1002))
    done = store.sweep_slice()
    assert store.is_swept and (done.events, len(done.removed)) == (1, 2)


@pytest.mark.slow
async def test_space_comes_back_while_it_runs(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "RECLAIM_BYTES_MIN", 1024 * 1024)
    monkeypatch.setattr(sweeper, "PIECE_BYTES", 1024 * 1024)
    for _ in range(60):
        fill(store, *(PutRequest(key=b"k%d" % i, value=os.urandom(50_000)) for i in range(10)))
    store.flush()
    full = store.size_bytes()
    assert full > 30_000_000
    store.start()
    fill(store, compact_request(store.revision))
    await until(lambda: store.size_bytes() < full / 5)
    assert (await ask(store, everything())).count == 10


async def test_only_a_request_rewrites_events_after_the_last_removed_one(store: Store, monkeypatch) -> None:
    monkeypatch.setattr(sweeper, "RECLAIM_BYTES_MIN", 1)
    stops, reclaim = [], store._sweeper._reclaim
    store._sweeper._reclaim = lambda start, stop: stops.append(stop) or reclaim(start, stop)
    for _ in range(2):
        fill(store, *(PutRequest(key=b"%d" % i, value=os.urandom(500)) for i in range(100)))
        store.flush()
    store.start()
    fill(store, compact_request(store.revision))
    await until(lambda: stops and not store.is_reclaiming)
    assert EVENT + pack_revision(101, 0) < max(stops) < EVENT + pack_revision(102, 0)
    store.reclaim_soon()
    await until(lambda: not store.is_reclaiming)
    assert max(stops) == EVENT + pack_revision(store.revision + 1, 0)


@pytest.mark.parametrize("last", [PutRequest(key=b"a"), DeleteRangeRequest(key=b"a")])
async def test_all_latest_versions_are_rewritten_only_after_a_delete(store: Store, monkeypatch, last) -> None:
    monkeypatch.setattr(sweeper, "RECLAIM_BYTES_MIN", 1)
    touched = set()
    monkeypatch.setattr(sweeper, "touch", lambda _, record: touched.add(record[:1]))
    fill(store, *(PutRequest(key=b"%d" % (i % 100), value=os.urandom(500)) for i in range(200)))
    fill(store, PutRequest(key=b"a"), last, compact_request(203))
    store.start()
    await until(lambda: touched and not store.is_reclaiming)
    assert (LATEST in touched) == isinstance(last, DeleteRangeRequest)


async def test_a_failed_slice_ends_the_store(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    failures: list[Exception] = []
    store.on_failure = failures.append
    fill(store, PutRequest(key=b"a"), PutRequest(key=b"a"), compact_request(3))
    store._db.delete(next(iter(store._db.iterator(start=INDEX, stop=INDEX_END)))[0])
    store.start()
    await until(lambda: bool(failures))
    with pytest.raises(StateFailed):
        store.apply([], store.applied_index + 1)


async def test_waiting_callers_get_an_error_when_the_store_closes(store: Store) -> None:
    store.start()
    fill(store, PutRequest(key=b"a"), PutRequest(key=b"a"), compact_request(3))
    waiting = asyncio.ensure_future(store.wait_swept(3))
    await asyncio.sleep(0)
    store.close()
    with pytest.raises(ApiError, match="This member is stopping") as caught:
        await waiting
    assert caught.value.applied == "yes"
    with pytest.raises(ApiError, match="This member is stopping"):
        await store.wait_swept(3)


@pytest.mark.slow
def test_pieces_cover_a_range_without_holes() -> None:
    held = sorted(
        [b"%04d" % (i * i % 9999) for i in range(1000)] + [b"long" * 40 + b"%d" % i for i in range(50)]
    )

    def size_of(start: bytes, stop: bytes) -> int:
        return bisect_left(held, stop) - bisect_left(held, start)

    for size in (1, 7, 100, 10_000):
        found = sweeper.pieces(size_of, b"", b"\xff", size)
        assert all(low < high for low, high in found)
        assert all(before[1] <= after[0] for before, after in itertools.pairwise(found))
        assert sum(size_of(low, high) for low, high in found) == len(held)
        if size == 100:
            assert max(size_of(low, high) for low, high in found) <= 100 and len(found) > 10


async def _wake(store: Store) -> None:
    store._sweeper.wake()


def test_physical_waits_for_the_removal_and_for_no_longer_than_the_client(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Its answer comes long before the client gives up by itself.
    monkeypatch.setattr("kvstore.server.requests.context.DEADLINE_SHARE", 0.1)
    client = Client(server.port)
    for _ in range(5):
        client.call("KV/Put", PutRequest(key=b"a"))
    answer = client.call("KV/Compact", CompactionRequest(revision=4, physical=True), timeout_s=60)
    assert answer.header.revision == 6 and answer.header.member_id
    assert server.store.is_swept
    monkeypatch.setattr(server.store._sweeper, "_is_done", lambda: True)  # a removal that does not begin
    answer = client.call("KV/Compact", CompactionRequest(revision=5, physical=True), timeout_s=5)
    unfinished = "etcdserver: the history was compacted but is still being removed from disk"
    # Clients retry on UNAVAILABLE.
    assert answer[:2] == (grpc.StatusCode.ABORTED, unfinished)
    assert answer.trailers["quorumlog-applied"] == "yes"
    # A client that retries anyway waits as well, and then gets the same error as from etcd.
    repeated = CompactionRequest(revision=5, physical=True)
    assert client.call("KV/Compact", repeated, timeout_s=5)[:2] == answer[:2]
    monkeypatch.undo()
    server.run(_wake(server.store))
    again = client.call("KV/Compact", repeated, timeout_s=60)
    assert again.message == "etcdserver: mvcc: required revision has been compacted"
    assert server.store.is_swept
    assert not isinstance(client.call("KV/Compact", CompactionRequest(revision=6)), tuple)
    client.close()


async def test_a_compaction_is_an_entry_of_the_log(store: Store) -> None:
    """A command that does not parse is refused like the others."""
    bad = bytes([5]) + b"\xff"
    [result] = store.apply([Command(1, 1, bad)], 1)
    assert isinstance(result, ApiError)
    assert command_of(compact_request(1))[0] == 5


@pytest.mark.parametrize("earlier", range(5))
def test_the_puts_of_the_compact_revision_can_be_watched_wherever_a_slice_ends(store, monkeypatch, earlier):
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 4)
    puts = [{"request_put": PutRequest(key=key)} for key in (b"a", b"b", b"c")]
    fill(store, *[PutRequest(key=b"a")] * earlier, TxnRequest(success=puts))
    fill(store, compact_request(store.revision))
    while not store.is_swept:
        store.sweep_slice()
        assert store.events_begin == store.revision
