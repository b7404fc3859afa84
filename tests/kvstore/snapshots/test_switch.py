"""A store switches to another state while it is in use: reads end on the old state, which is removed after
the last of them."""

import asyncio
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc import compaction
from kvstore.mvcc.keys import LATEST
from kvstore.mvcc.view import SnapshotView
from kvstore.pb.rpc_pb2 import PutRequest, RangeRequest
from kvstore.snapshots.backup import SnapshotReader
from kvstore.snapshots.sink import StateSink
from kvstore.storage.errors import StateError, StateFailed
from kvstore.store import Store, open_or_rebuild
from tests.kvstore.transfer import committed, install, pieces, records, seen, taken, written
from tests.support.kvstore.files import active_slot, flip, tables
from tests.support.kvstore.helpers import (
    DEADLINE_S,
    DELETE_ALL,
    ask,
    compact_request,
    everything,
    fill,
    filled,
    until,
    write_history,
)


def slots(store: Store) -> list[str]:
    return sorted(name for name in os.listdir(store._path) if name.startswith("slot"))


async def until_removed(store: Store) -> None:
    await until(lambda: not store._old_states.replaced)
    assert slots(store) == [os.path.basename(store._database.slot)]


@pytest.mark.slow
@pytest.mark.usefixtures("paused_everywhere")
async def test_a_read_under_way_ends_on_the_state_that_it_began_on(store: Store, other: Store) -> None:
    fill(store, *(PutRequest(key=b"old%05d" % i) for i in range(20_000)))
    fill(other, PutRequest(key=b"new"))
    reading = asyncio.ensure_future(store.range(everything()))
    backup = store.backup(1, 2, 3)
    part = [await anext(backup)]
    source = store.open_snapshot()
    chunks = source.chunks(None)
    first = next(chunks)
    await asyncio.sleep(0)
    assert not reading.done()
    install(store, other)
    assert [kv.key for kv in (await ask(store, everything())).kvs] == [b"new"]
    found = await reading
    assert (found.count, found.revision) == (20_000, 20_001)
    assert slots(store) == ["slot-000001", "slot-000002"]
    data = b"".join([*part, *[piece async for piece in backup]])
    with open(os.path.join(store._path, "backup"), "w+b") as file:
        file.write(data)
        file.seek(0)
        reader = SnapshotReader(file, len(data))
        assert sum(key.startswith(LATEST) for chunk in reader.chunks() for key, _ in chunk) == 20_000
    assert len([first, *chunks]) == len(pieces(source)) > 3
    assert store._old_states.replaced
    source.close()  # the last that held it
    await until_removed(store)


async def test_the_old_state_is_removed_at_once_if_nobody_reads_it(store: Store, other: Store) -> None:
    filled(store, 3000)
    for number in range(3):
        fill(other, PutRequest(key=b"%d" % number))
        install(store, other)
        assert await seen(store) == await seen(other)
        fill(store, PutRequest(key=b"of its own"))
        store.flush()
    await until_removed(store)
    assert slots(store) == ["slot-000004"]
    path = store._path
    state = records(store)
    store.close()
    again = Store(path)
    assert records(again) == state
    again.close()


async def test_a_restore_takes_no_long_turn_of_the_loop(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LevelDB is opened and closed in other threads."""
    here = threading.get_ident()
    where: list[tuple[str, int]] = []
    fill(other, PutRequest(key=b"k"))
    chunks = taken(other)
    sink = await asyncio.to_thread(committed, store, chunks)
    for name in ("open_level_db", "sync_level_db"):
        monkeypatch.setattr(
            f"kvstore.storage.leveldb.{name}",
            lambda *_, name=name: where.append((name, threading.get_ident())),
        )
    old = store._database
    monkeypatch.setattr(
        old, "close", lambda close=old.close: (where.append(("close", threading.get_ident())), close())
    )
    store.restore(sink, other.applied_index)
    await until_removed(store)
    assert [name for name, _ in where] == ["sync_level_db", "close"]
    assert here not in {thread for _, thread in where}
    monkeypatch.undo()


@pytest.mark.slow
async def test_the_background_work_goes_on_in_the_new_state(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "SLICE_EVENTS_MAX", 5)
    for each in (store, other):
        bound = write_history(each, rounds=20)
    fill(store, compact_request(bound - 100))
    store.start()
    await until(lambda: store._swept > compaction.NOTHING_SWEPT)
    filled(other, 2000)
    fill(other, compact_request(bound), DELETE_ALL)
    old = store._sweeper
    install(store, other)
    assert not store.is_swept and store._range_tombstones
    await until(lambda: store.is_swept and not store._range_tombstones)
    while not other.is_swept or other._range_tombstones:
        other.sweep_slice()
    assert records(store) == records(other)
    assert old._timer is None and store._sweeper is not old
    await until_removed(store)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("moment", ["unswept", "syncing"])
async def test_waiting_for_a_removal_continues_on_the_new_state(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """When the wait ends, it holds for the state that is there then."""
    for each in (store, other):
        bound = write_history(each)
        fill(each, compact_request(bound))
    store.start()
    held = threading.Event()
    if moment == "unswept":
        monkeypatch.setattr(store._sweeper, "_is_done", lambda: True)
        store._sweeper._timer.cancel()  # type: ignore[union-attr]
    else:
        await until(lambda: store.is_swept)
        monkeypatch.setattr(store._sweeper, "_sync", lambda: held.wait(DEADLINE_S))
    waiting = [asyncio.ensure_future(store.wait_swept(bound)) for _ in range(5)]
    await asyncio.sleep(0.05)
    assert not any(each.done() for each in waiting)
    chunks = await asyncio.to_thread(committed, store, taken(other))
    store.restore(chunks, other.applied_index)
    assert not store.is_swept
    store._sweeper._timer.cancel()  # type: ignore[union-attr]
    store._sweeper._timer = None
    held.set()
    await until_removed(store)
    for _ in range(10):
        await asyncio.sleep(0)
    assert not any(each.done() for each in waiting)
    store._sweeper.wake()
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*waiting)
    assert store.is_swept


async def test_a_caller_that_waits_for_a_removal_may_go_away(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(store, PutRequest(key=b"a"), PutRequest(key=b"a"), compact_request(3))
    store.start()
    await until(lambda: store.is_swept)
    held = threading.Event()
    monkeypatch.setattr(store._sweeper, "_sync", lambda: held.wait(DEADLINE_S))
    waiting = asyncio.ensure_future(store.wait_swept(3))
    await asyncio.sleep(0.05)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    held.set()


async def test_a_piece_of_the_old_state_that_is_being_rewritten_is_waited_for(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, go_on = threading.Event(), threading.Event()
    closed: list[bool] = []

    def reclaim(start: bytes, stop: bytes) -> float:
        began.set()
        go_on.wait(DEADLINE_S)
        closed.append(store._database.level_db.closed)
        old.level_db.compact_range(start=b"a", stop=b"z")
        return 0.0

    monkeypatch.setattr(store._sweeper, "_reclaim", reclaim)
    old = store._database
    fill(store, *(PutRequest(key=b"%d" % i, value=os.urandom(20_000)) for i in range(20)))
    store.flush()
    store.start()
    store.reclaim_soon()
    assert await asyncio.to_thread(began.wait, DEADLINE_S)
    fill(other, *(PutRequest(key=b"k") for _ in range(40)))
    install(store, other)
    await asyncio.sleep(0.05)
    assert store._old_states.replaced and not old.level_db.closed
    go_on.set()
    await until_removed(store)
    assert closed == [False] and old.level_db.closed


@pytest.mark.usefixtures("paused_everywhere")
async def test_damage_in_the_old_state_ends_only_its_readers(store: Store, other: Store) -> None:
    fill(store, *(PutRequest(key=b"%05d" % i, value=os.urandom(500)) for i in range(3000)))
    path = store._path
    store.flush()
    failures: list[StateError] = []
    store.on_failure = failures.append
    reading = asyncio.ensure_future(store.range(RangeRequest(key=b"0", range_end=b"9")))
    await asyncio.sleep(0)
    assert not reading.done()
    for table in tables(path):
        for offset in range(100, os.path.getsize(table), 3000):
            flip(table, offset)
    fill(other, PutRequest(key=b"k"))
    install(store, other)
    with pytest.raises(ApiError, match="replaced while it was read") as caught:
        await reading
    assert caught.value.retryable and caught.value.applied == "no"
    assert not failures
    assert (await ask(store, everything())).count == 1
    await until_removed(store)


async def test_a_state_with_an_unexpected_index_ends_the_store(store: Store, other: Store) -> None:
    failures: list[StateError] = []
    store.on_failure = failures.append
    fill(other, PutRequest(key=b"k"), PutRequest(key=b"k"))
    sink = committed(store, taken(other))
    with pytest.raises(StateFailed, match="its index is 2, not 3"):
        store.restore(sink, 3)
    assert len(failures) == 1
    with pytest.raises(StateFailed):
        store.apply([], 3)


async def test_a_corrupt_state_is_replaced_by_another_members(store: Store, other: Store) -> None:
    path = store._path
    filled(store, 2000)
    store.close()
    for table in tables(path):
        flip(table, 100)
    again = Store(path)
    with pytest.raises(StateError):
        await ask(again, everything())
    again.close()
    again = open_or_rebuild(path)
    assert again.applied_index == 0 and not again.is_lost
    filled(other, 1000)
    install(again, other)
    assert await seen(again) == await seen(other)
    again.close()
    again = Store(path)
    assert await seen(again) == await seen(other)
    again.close()


# -- failed attempts


async def test_a_sink_says_where_its_state_is_and_gives_a_long_check_up(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This comes before the switch: no start could use a state with another index than was announced."""
    filled(other, 2000)
    sink = written(store, taken(other))
    assert isinstance(sink, StateSink) and sink.index == 0
    sink.finish()
    assert sink.index == other.applied_index > 0
    sink.discard()
    monkeypatch.setattr("kvstore.snapshots.sink._STOP_CHECK_RECORDS", 1)
    sink = written(store, taken(other))
    assert isinstance(sink, StateSink)
    sink.give_up()
    with pytest.raises(StateFailed, match="was cancelled"):
        sink.finish()
    sink.discard()
    assert slots(store) == ["slot-000001"]


async def test_an_attempt_that_is_discarded_leaves_nothing(store: Store, other: Store) -> None:
    filled(store, 1000)
    before = records(store)
    filled(other, 2000)
    chunks = taken(other)
    for steps in range(3):
        sink = store.begin_restore()
        if steps > 0:
            sink.write(chunks[0].data)
        if steps > 1:
            for chunk in chunks[1:]:
                sink.write(chunk.data)
            sink.finish()
        assert slots(store) == ["slot-000001", "slot-000002"]
        sink.discard()
        sink.discard()
        assert slots(store) == ["slot-000001"]
        with pytest.raises(StateFailed, match="discarded"):
            sink.write(chunks[0].data)
        with pytest.raises(StateFailed, match="discarded"):
            sink.commit()
    assert records(store) == before


def test_the_next_attempt_takes_the_place_of_one_that_was_left(store: Store, other: Store) -> None:
    filled(other, 2000)
    left = written(store, taken(other)[:1])
    install(store, other)
    with pytest.raises(StateFailed, match="discarded"):
        left.finish()
    assert (store.revision, store.applied_index) == (other.revision, other.applied_index)


def test_an_attempt_beside_an_old_state_that_is_still_read(store: Store, other: Store) -> None:
    fill(store, PutRequest(key=b"old"))
    source = store.open_snapshot()
    fill(other, PutRequest(key=b"k"))
    install(store, other)
    fill(other, PutRequest(key=b"k2"))
    install(store, other)
    assert "slot-000001" in slots(store)
    assert len(pieces(source)) == 1
    source.close()


def test_nothing_is_begun_in_a_closed_store(tmp_path: Path) -> None:
    store = Store(str(tmp_path / "closed"))
    store.close()
    for call in (store.begin_restore, store.open_snapshot):
        with pytest.raises(ApiError, match="server stopped"):
            call()


# -- shutdown during a switch


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("stage", ["begun", "written", "finished", "committed"])
async def test_a_store_that_is_closed_in_the_middle(tmp_path: Path, other: Store, stage: str) -> None:
    store = Store(str(tmp_path / "closing"))
    filled(store, 1000)
    filled(other, 2000)
    sink = store.begin_restore()
    if stage != "begun":
        for chunk in taken(other):
            sink.write(chunk.data)
    if stage in ("finished", "committed"):
        sink.finish()
    if stage == "committed":
        sink.commit()
    store.close()
    sink.discard()
    with pytest.raises(StateFailed):
        sink.finish()
    again = Store(store._path)
    assert again.applied_index == (other.applied_index if stage == "committed" else 1000)
    assert again.has_retained_states() == (stage == "committed")
    again.remove_damaged()
    assert slots(again) == [os.path.basename(active_slot(store._path))]
    again.close()


async def test_a_store_that_is_closed_while_the_sink_works(
    tmp_path: Path, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.snapshots.sink._STOP_CHECK_RECORDS", 10)
    store = Store(str(tmp_path / "closing"))
    filled(other, 2000)
    sink = written(store, taken(other))
    counting, closing = threading.Event(), threading.Event()
    count = sink._builder._verify_count  # type: ignore[attr-defined]

    def slow_count(should_stop: Any) -> None:
        counting.set()
        closing.wait(DEADLINE_S)
        count(should_stop)

    monkeypatch.setattr(sink._builder, "_verify_count", slow_count)
    finishing = asyncio.ensure_future(asyncio.to_thread(sink.finish))
    await asyncio.to_thread(counting.wait, DEADLINE_S)
    close = asyncio.ensure_future(asyncio.to_thread(store.close))
    await until(lambda: sink._is_cancelled.is_set())  # type: ignore[attr-defined]
    assert not close.done()
    closing.set()
    await close
    with pytest.raises(StateFailed, match="was cancelled"):
        await finishing
    assert slots(store) == ["slot-000001"]


@pytest.mark.slow
@pytest.mark.usefixtures("paused_everywhere")
async def test_a_store_that_is_closed_while_an_old_state_is_read(tmp_path: Path, other: Store) -> None:
    store = Store(str(tmp_path / "closing"))
    fill(store, *(PutRequest(key=b"old%05d" % i) for i in range(20_000)))
    fill(other, PutRequest(key=b"new"))
    reading = asyncio.ensure_future(store.range(everything()))
    source = store.open_snapshot()
    chunks = source.chunks(None)
    next(chunks)
    await asyncio.sleep(0)
    old = store._database
    install(store, other)
    store.close()
    assert old.level_db.closed
    with pytest.raises(ApiError, match="server stopped"):
        await reading
    with pytest.raises(ApiError, match="server stopped"):
        list(chunks)
    source.close()
    again = Store(store._path)
    assert (again.applied_index, slots(again)) == (1, ["slot-000002"])
    again.close()


async def test_an_old_state_that_cannot_be_removed_waits_for_the_next_start(
    store: Store, other: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: Any) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("kvstore.storage.slots.remove_slot", refuse)
    fill(other, PutRequest(key=b"k"))
    install(store, other)
    await until(lambda: not store._old_states.replaced)
    monkeypatch.undo()
    assert slots(store) == ["slot-000001", "slot-000002"]
    store.close()
    again = Store(store._path)
    again.remove_damaged()
    assert slots(again) == ["slot-000002"]
    again.close()


async def test_reads_come_to_their_end_in_any_order(store: Store, other: Store) -> None:
    """Views of three states at once, the newest closed first. Each keeps its own state and no other."""
    views: list[SnapshotView] = []
    for number in range(3):
        fill(other, PutRequest(key=b"k%d" % number))
        install(store, other)
        views.append(store._view())
    for number in (2, 1, 0):
        assert len(list(views[number].keys(LATEST, LATEST + b"\xff"))) == number + 1
        views[number].close()
        views[number].close()
    await until_removed(store)


def test_other_files_beside_the_slots_are_left_alone(store: Store) -> None:
    for name in ("slot-1", "lost+found"):
        os.mkdir(os.path.join(store._path, name))
    assert store.begin_restore().slot.endswith("slot-000002")  # type: ignore[attr-defined]
    store.close()
    assert sorted(os.listdir(store._path)) == ["active", "lost+found", "slot-000001", "slot-1"]
