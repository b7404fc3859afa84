"""Every watch receives exactly what a plain list of all changes says, however slow its client is."""

import asyncio
import random
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.errors import SERVER_STOPPED, ApiError
from kvstore.mvcc import deletes, history
from kvstore.mvcc.keys import Span
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    WatchResponse,
)
from kvstore.state import ValueUnavailable
from kvstore.store import Store
from kvstore.watch import hub as hub_module
from kvstore.watch import stream as stream_module
from kvstore.watch.events import Event
from kvstore.watch.hub import WatchHub
from kvstore.watch.watcher import Watcher
from tests.kvstore.transfer import install
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.value_files import with_value_files
from tests.support.seeds import SEEDS_MAX


async def next_reply(stream):
    await stream.wait_for_reply()
    return stream.take_reply()


KEYS = [b"a", b"a1", b"a2", b"b", b"b\xff", b"c"]
SPANS = [Span(b"a", None), Span(b"a", b"b"), Span(b"b", b"c"), Span(b"\0", b""), Span(b"a1", b"b\xff")]
ROUNDS = 60


class Model:
    """All keys, and all changes in their order: (revision, key, value or None, value before)."""

    def __init__(self) -> None:
        self.revision = 1
        self.values: dict[bytes, bytes] = {}
        self.changes: list[tuple[int, bytes, bytes | None]] = []

    def apply(self, *changes: tuple[bytes, bytes | None]) -> None:
        made = [change for change in changes if change[1] is not None or change[0] in self.values]
        self.revision += bool(made)
        for key, value in made:
            self.changes.append((self.revision, key, value))
            if value is None:
                del self.values[key]
            else:
                self.values[key] = value

    def expected(self, span: Span, start: int) -> list[tuple[int, bytes, bytes | None]]:
        return [change for change in self.changes if change[0] >= start and is_inside(span, change[1])]


def is_inside(span: Span, key: bytes) -> bool:
    if span.end is None:
        return key == span.key
    return span.key <= key and (not span.end or key < span.end)


def random_write(random_: random.Random, model: Model) -> Any:
    key = random_.choice(KEYS)
    value = random_.randbytes(random_.choice((1, 1, 200)))
    kind = random_.randrange(8)
    if kind < 4:
        model.apply((key, value))
        return PutRequest(key=key, value=value)
    if kind == 4:
        model.apply((key, None))
        return DeleteRangeRequest(key=key)
    if kind == 5:
        model.apply(*((each, None) for each in sorted(model.values) if b"a" <= each < b"c"))
        return DeleteRangeRequest(key=b"a", range_end=b"c")
    first, second = random_.sample(KEYS, 2)
    model.apply((first, value), (second, None))
    ops = [
        RequestOp(request_put=PutRequest(key=first, value=value)),
        RequestOp(request_delete_range=DeleteRangeRequest(key=second)),
    ]
    return TxnRequest(success=ops)


class Client:
    """Reads replies at a pace of its own, and records what each watch received."""

    def __init__(self, hub: WatchHub, random_: random.Random) -> None:
        self.hub = hub
        self.stream = hub.open(self._write_nowait)
        self.told: dict[int, list[tuple[int, bytes, bytes | None]]] = {}
        self.wanted: dict[int, tuple[Span, int]] = {}
        self.compacted: dict[int, int] = {}
        self.progress: list[tuple[int, dict[int, int]]] = []
        """The revision of each progress notification, and how many events each watch had by then."""
        self._created: list[int] = []
        self._random = random_
        self.is_writing = False
        self.task = asyncio.create_task(self._read())

    def watch(self, span: Span, start: int) -> None:
        id_ = self.stream.free_id()
        self.told[id_] = []
        self.wanted[id_] = span, start
        wants_previous, allows_fragments = self._random.randrange(2) == 0, self._random.randrange(2) == 0
        self.stream.send(0, WatchResponse(watch_id=id_, created=True))
        self.hub.add(
            Watcher(
                self.stream,
                id_,
                span,
                start,
                wants_previous=wants_previous,
                allows_fragments=allows_fragments,
            )
        )

    async def _read(self) -> None:
        while True:
            reply = await next_reply(self.stream)
            self.is_writing = True
            for _ in range(self._random.choice((0, 0, 1, 30))):  # the write waits
                await asyncio.sleep(0)
            self._receive(reply.revision, *reply.parts)
            self.is_writing = False

    def _write_nowait(self, revision: int, *parts: bytes) -> bool:
        if has_room := self._random.randrange(3) > 0:
            self._receive(revision, *parts)
        return has_room

    def _receive(self, revision: int, *parts: bytes) -> None:
        message = WatchResponse.FromString(b"".join(parts))
        for event in message.events:
            kv = event.kv
            value = None if event.type else kv.value
            self.told[message.watch_id].append((kv.mod_revision, kv.key, value))
        if message.created:
            self._created.append(message.watch_id)
        if message.watch_id == -1:
            counts = {id_: len(self.told[id_]) for id_ in self._created if id_ not in self.compacted}
            self.progress.append((revision, counts))
        if message.canceled:
            self.compacted[message.watch_id] = message.compact_revision

    def check(self, model: Model) -> None:
        """Compare what each watch received with what it should have once everything is delivered."""
        for id_, told in self.told.items():
            expected = model.expected(*self.wanted[id_])
            if id_ in self.compacted:
                assert self.wanted[id_][1] < self.compacted[id_]
                expected = expected[: len(told)]
            assert told == expected
        for revision, counts in self.progress:
            for id_, count in counts.items():
                assert count == sum(change[0] <= revision for change in model.expected(*self.wanted[id_]))


async def until_dispatched(hub: WatchHub) -> None:
    """Return when every change has gone to the streams of its watches, or waits for room there."""
    while hub._dispatcher or hub._history_task:  # noqa: ASYNC110  # the loop must turn
        await asyncio.sleep(0)


async def until_delivered(hub: WatchHub, *clients: Client) -> None:
    """Return when all events are delivered."""
    while (  # noqa: ASYNC110  # the loop must turn
        hub._dispatcher
        or hub._history_task
        or hub.all_buffers.size_bytes
        or any(each.parked for each in hub.streams)
        or any(client.is_writing for client in clients)
    ):
        await asyncio.sleep(0)


async def run(store: Store, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    random_ = random.Random(seed)
    # Small limits, so that watches fall behind and large deletes are deferred all the time.
    monkeypatch.setattr(stream_module, "BUFFER_BYTES_MAX", random_.choice((300, 3000)))
    monkeypatch.setattr(stream_module, "BURST_FACTOR", 2)
    monkeypatch.setattr(stream_module, "MERGE_FROM_BYTES", 200)
    monkeypatch.setattr(hub_module, "QUEUED_BYTES_MAX", random_.choice((2000, 100_000)))
    monkeypatch.setattr(hub_module, "YIELD_COST", 1)
    monkeypatch.setattr(hub_module, "BATCH_BYTES", random_.choice((100, 100_000)))
    monkeypatch.setattr(history, "EVENTS_BYTES", 1000)
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    hub, model = WatchHub(store, 400, lambda: True), Model()
    clients = [Client(hub, random_) for _ in range(3)]
    for _ in range(ROUNDS):
        fill(store, *(random_write(random_, model) for _ in range(random_.randrange(1, 6))))
        assert store.revision == model.revision
        if random_.randrange(4) == 0:
            first = max(1, store.events_begin)
            start = random_.choice((first, random_.randrange(first, model.revision + 4)))
            random_.choice(clients).watch(random_.choice(SPANS), start)
        if random_.randrange(12) == 0 and store.compact_revision < model.revision:
            revision = random_.randrange(max(store.compact_revision, 0) + 1, model.revision + 1)
            fill(store, CompactionRequest(revision=revision))
        if random_.randrange(3) == 0:
            store.sweep_slice()
        for client in clients:
            hub.request_progress(client.stream)
        for _ in range(random_.choice((0, 1, 20))):
            await asyncio.sleep(0)
    await until_delivered(hub, *clients)
    for client in clients:
        client.task.cancel()
        hub.close(client.stream)
        client.check(model)
    assert not store.feed.subscribers
    assert hub.watcher_count == hub.all_buffers.size_bytes == 0


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(5))
async def test_each_watch_receives_every_change_once_and_in_order(
    store: Store, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    await run(store, monkeypatch, seed)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(5))
async def test_the_same_where_deletes_are_kept(store, monkeypatch, seed) -> None:
    await run(with_value_files(store), monkeypatch, seed)


PLANTED = {
    "a watch that falls behind gets an event twice": (
        WatchHub,
        "_advance",
        lambda hub, index, watcher, next_revision, original=WatchHub._advance: original(
            hub, index, watcher, next_revision - (index is hub._synced)
        ),
    ),
    "a watch that falls behind misses an event": (
        WatchHub,
        "_advance",
        lambda hub, index, watcher, next_revision, original=WatchHub._advance: original(
            hub, index, watcher, next_revision + (index is hub._synced)
        ),
    ),
    "a watch that resumes gets an event twice": (
        Watcher,
        "__init__",
        lambda watcher, stream, id_, span, next_revision, original=Watcher.__init__, **options: original(
            watcher, stream, id_, span, next_revision - 1, **options
        ),
    ),
    "progress is reported to a watch that is behind": (
        WatchHub,
        "is_current",
        lambda hub, watcher: hub.position == hub._dispatched and watcher.next_revision <= hub.position + 1,
    ),
    "progress is reported in the middle of a dispatch": (
        WatchHub,
        "is_current",
        lambda hub, watcher: watcher in hub._synced,
    ),
    "deletes at the compact revision are lost": (
        Store,
        "events_begin",
        property(lambda store: store.compact_revision),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTED)
async def test_planted_bugs_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(*PLANTED[name])
    with pytest.raises(AssertionError):
        for seed in range(SEEDS_MAX):
            with closing(Store(str(tmp_path / str(seed)))) as store:
                await run(store, monkeypatch, seed)


@pytest.mark.parametrize("is_delete", [False, True])
async def test_a_watch_from_the_compact_revision_misses_no_delete(store: Store, is_delete: bool) -> None:
    """In the old storage format, deletes at the compact revision go. Then the watch is cancelled."""
    fill(store, PutRequest(key=b"a"), DeleteRangeRequest(key=b"a") if is_delete else PutRequest(key=b"a"))
    fill(store, CompactionRequest(revision=3))
    while not store.is_swept:
        store.sweep_slice()
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), 3))
    reply = WatchResponse.FromString(b"".join((await next_reply(stream)).parts))
    assert (reply.canceled, reply.compact_revision) == ((True, 4) if is_delete else (False, 0))
    assert [event.kv.mod_revision for event in reply.events] == ([] if is_delete else [3])
    hub.close(stream)


async def test_a_single_change_reaches_a_waiting_client_in_the_next_iteration(store: Store) -> None:
    hub, written = WatchHub(store, 400, lambda: True), []
    stream = hub.open(lambda revision, *_: not written.append(revision))
    hub.add(Watcher(stream, 0, Span(b"a", None), 2))
    waiting = asyncio.create_task(stream.wait_for_reply())
    await asyncio.sleep(0)
    fill(store, PutRequest(key=b"a"))
    await asyncio.sleep(0)
    assert written == [2] and hub.position == 2 and not waiting.done()
    waiting.cancel()
    hub.close(stream)


async def test_a_single_change_waits_for_a_damaged_previous_version(store: Store, monkeypatch) -> None:
    """The watch before the one that needs it must not get the event twice."""
    fill(store, PutRequest(key=b"a"))
    damage = ValueUnavailable(Mock())
    monkeypatch.setattr(store, "stored_before", Mock(side_effect=[damage, None]))
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    fill(store, PutRequest(key=b"a"))
    for number in range(2):
        hub.add(Watcher(stream, number, Span(b"a", None), 3, wants_previous=bool(number)))
    await until_dispatched(hub)
    replies = [WatchResponse.FromString(b"".join(each.parts)) for each in iter(stream.take_reply, None)]
    assert [(each.watch_id, len(each.events)) for each in replies] == [(0, 1), (1, 1)]
    hub.close(stream)


async def test_requested_progress_is_not_older_than_the_request(store: Store) -> None:
    """Also for a watch that began in the past, and has never had an event (etcd #17507)."""
    fill(store, PutRequest(key=b"b"))
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), 1))
    for _ in range(2):  # first the watch is unsynced, and then only the dispatch lags
        for _ in range(2):
            fill(store, PutRequest(key=b"b"))
        hub.request_progress(stream)
        reply = await next_reply(stream)
        assert WatchResponse.FromString(b"".join(reply.parts)) == WatchResponse(watch_id=-1)
        assert reply.revision == store.revision
    hub.close(stream)


async def test_a_state_that_is_replaced_loses_and_repeats_nothing(store: Store, other: Store) -> None:
    """A snapshot brings what this member has missed. Some of it was dispatched before, some only queued."""
    hub, model = WatchHub(store, 400, lambda: True), Model()
    client = Client(hub, random.Random(1))
    client.watch(Span(b"a", b"b"), 1)
    client.watch(Span(b"a", None), 2)
    random_ = random.Random(2)
    for round_ in range(30):
        requests = [random_write(random_, model) for _ in range(3)]
        fill(other, *requests)
        if round_ < 10:
            fill(store, *requests)
        if round_ == 5:
            await asyncio.sleep(0)
    install(store, other)
    request = random_write(random_, model)
    for each in (store, other):
        fill(each, request)
    await until_delivered(hub, client)
    client.check(model)
    assert not client.compacted
    client.task.cancel()
    hub.close(client.stream)


async def test_a_delete_of_too_many_keys_cancels_only_the_watches_of_them_all(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    monkeypatch.setattr(history, "RESULT_BYTES_MAX", 5000)
    hub = WatchHub(store, 400, lambda: True)
    fill(store, *(PutRequest(key=b"a%03d" % i) for i in range(100)))
    stream = hub.open()
    for id_, span in enumerate((Span(b"a", b"b"), Span(b"a007", None), Span(b"b", None))):
        hub.add(Watcher(stream, id_, span, store.revision + 1))
    fill(store, DeleteRangeRequest(key=b"a", range_end=b"b"), PutRequest(key=b"b"))
    replies = {}
    while len(replies) < 3:
        reply = WatchResponse.FromString(b"".join((await next_reply(stream)).parts))
        replies[reply.watch_id] = reply
    assert replies[0].compact_revision == store.revision and "too many events" in replies[0].cancel_reason
    assert [replies[id_].events[0].kv.key for id_ in (1, 2)] == [b"a007", b"b"]
    hub.close(stream)


async def test_parked_watches_without_events_do_not_block_the_others(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_module, "BUFFER_BYTES_MAX", 1)
    fill(store, PutRequest(key=b"a"))
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    stream.send(2, WatchResponse())
    count = 3 * hub_module.UNPARK_BATCH_SIZE
    for id_ in range(count):
        hub.add(Watcher(stream, id_, Span(b"b%d" % id_, None), 2))
    assert len(stream.parked) == count
    await next_reply(stream)
    await until_delivered(hub)
    assert hub.slow_watcher_count == 0
    hub.close(stream)


async def test_a_client_with_many_watches_disconnects(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its watches are removed in batches, and are sent nothing meanwhile."""
    monkeypatch.setattr(hub_module, "REMOVE_BATCH_SIZE", 2)
    hub = WatchHub(store, 400, lambda: True)
    other, stream = hub.open(), hub.open()
    for id_ in range(50):
        hub.add(Watcher(stream, id_, Span(b"a", None), 2))
    hub.close(stream)
    assert hub.watcher_count == 48
    fill(store, PutRequest(key=b"a"))
    while hub.watcher_count:  # noqa: ASYNC110  # the loop must turn
        await asyncio.sleep(0)
    assert hub.all_buffers.size_bytes == 0
    hub.close(other)


async def test_a_failed_stream_sends_nothing_more(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise its client would resume after the last event that it got, and miss those before."""
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), 2, wants_previous=True))
    before = store.stored_before
    for stored_before in (before, fail_to_read, before):
        monkeypatch.setattr(store, "stored_before", stored_before)
        # The versions that a range has deleted are read from history.
        fill(store, DeleteRangeRequest(key=b"a", range_end=b"b"), PutRequest(key=b"a"))
        await until_dispatched(hub)
    assert (await next_reply(stream)).revision == 2
    with pytest.raises(ApiError, match="server stopped"):
        await next_reply(stream)
    hub.close(stream)


@pytest.mark.parametrize("is_one_revision", [False, True])
async def test_previous_versions_count_towards_the_batch_size(
    store: Store, monkeypatch: pytest.MonkeyPatch, is_one_revision: bool
) -> None:
    """A group of small deletes may have had very large values."""
    for name in ("BATCH_BYTES", "REVISION_BYTES_MAX"):
        monkeypatch.setattr(hub_module, name, 2000)
    monkeypatch.setattr(stream_module, "BUFFER_BYTES_MAX", 2000)
    monkeypatch.setattr(stream_module, "BURST_FACTOR", 1)
    fill(store, *(PutRequest(key=b"a%02d" % i, value=bytes(1000)) for i in range(20)))
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", b"b"), store.revision + 1, wants_previous=True))
    if is_one_revision:
        fill(store, DeleteRangeRequest(key=b"a", range_end=b"b"))
    else:
        fill(store, *(DeleteRangeRequest(key=b"a%02d" % i) for i in range(20)))
    await until_dispatched(hub)
    assert hub.all_buffers.size_bytes < 5000
    if is_one_revision:
        reply = WatchResponse.FromString(b"".join((await next_reply(stream)).parts))
        assert reply.compact_revision == store.revision + 1
    else:
        assert [(await next_reply(stream)).revision for _ in range(20)] == list(range(22, 42))
    hub.close(stream)


@pytest.mark.slow
async def test_a_reply_of_many_events_does_not_hold_the_event_loop(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_module, "YIELD_COST", 100)
    encoded, most, turn = Event.encoded, 0, 0

    def count(event: Event, before: object) -> bytes:
        nonlocal most, turn
        turn += 1
        most = max(most, turn)
        return encoded(event, before)

    async def count_turns() -> None:
        nonlocal turn
        while True:
            turn = 0
            await asyncio.sleep(0)

    monkeypatch.setattr(Event, "encoded", count)
    fill(store, *(PutRequest(key=b"a%03d" % i) for i in range(400)))
    hub = WatchHub(store, 400, lambda: True)
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", b"b"), store.revision + 1))
    fill(store, DeleteRangeRequest(key=b"a", range_end=b"b"))
    turns = asyncio.create_task(count_turns())
    reply = WatchResponse.FromString(b"".join((await next_reply(stream)).parts))
    turns.cancel()
    assert len(reply.events) == 400 and most <= 100
    hub.close(stream)


def fail_to_read(key: bytes, revision: int) -> None:
    raise SERVER_STOPPED.error()
