"""On a busy member, watches neither fall behind nor hold the event loop. The tests count work."""

import asyncio
import itertools

import pytest

from kvstore.mvcc import history
from kvstore.mvcc.keys import Span
from kvstore.pb.rpc_pb2 import PutRequest, WatchResponse
from kvstore.watch import hub as hub_module
from kvstore.watch import stream as stream_module
from kvstore.watch.hub import WatchHub
from kvstore.watch.stream import KIB, MIB
from kvstore.watch.watcher import Watcher
from tests.support.kvstore.helpers import fill


@pytest.fixture
async def hub(store):
    hub = WatchHub(store, MIB, lambda: True)
    yield hub
    for stream in tuple(hub.streams):
        hub.close(stream)


def watch(hub, start=2):
    stream = hub.open()
    hub.add(Watcher(stream, 0, Span(b"a", None), start))
    return stream


def put(store, count, value_bytes=1):
    """Apply each put as a group of its own."""
    for _ in range(count):
        fill(store, PutRequest(key=b"a", value=bytes(value_bytes)))


async def dispatch(hub):
    """Let the hub finish its work, and return the most events that it sent in one iteration of the loop."""
    most = 0
    while hub._dispatcher or hub._history_task:
        before = hub.event_count
        await asyncio.sleep(0)
        most = max(most, hub.event_count - before)
    return most


def revisions_by_reply(stream):
    found = []
    for reply in iter(stream.take_reply, None):
        found.append(
            [each.kv.mod_revision for each in WatchResponse.FromString(b"".join(reply.parts)).events]
        )
        assert found[-1][-1:] in ([], [reply.revision])
    return found


async def test_a_burst_is_sent_from_memory_in_few_replies(store, hub):
    stream = watch(hub)
    put(store, 15, 100 * KIB)
    await dispatch(hub)
    assert hub.slow_watcher_count == 0
    assert revisions_by_reply(stream) == [list(range(2, 12)), list(range(12, 17))]
    assert hub.all_buffers.size_bytes == 0


async def test_events_do_not_overtake_a_progress_notification(store, hub):
    stream = watch(hub)
    for _ in range(2):
        put(store, 2, 100 * KIB)
        await dispatch(hub)
        hub.request_progress(stream)
    assert revisions_by_reply(stream) == [[2, 3], [], [4, 5], []]


async def test_bursts_of_stalled_clients_leave_room_for_others(store, hub, monkeypatch):
    monkeypatch.setattr(stream_module, "ALL_BUFFERS_BYTES_MAX", MIB)
    watch(hub)
    put(store, 15, 100 * KIB)
    await dispatch(hub)
    other = watch(hub, store.revision + 1)
    put(store, 3)
    await dispatch(hub)
    assert hub.slow_watcher_count == 1 and not other.parked


@pytest.mark.parametrize(
    ("iteration_s", "value_bytes", "allowed"),
    [(0, 1, range(5, 10)), (0, 100 * KIB, [1]), (0.1, 1, range(20, 40))],
    ids=["many groups", "large events", "busy loop"],
)
async def test_the_work_in_one_iteration(store, hub, monkeypatch, iteration_s, value_bytes, allowed):
    watch(hub)
    put(store, 60, value_bytes)
    loop = asyncio.get_running_loop()
    with monkeypatch.context() as patch:
        patch.setattr(hub_module, "YIELD_COST", 100)
        patch.setattr(loop, "time", itertools.count(loop.time(), iteration_s).__next__)
        assert await dispatch(hub) in allowed


@pytest.fixture
def reads(store, monkeypatch):
    """Write 100 revisions. Return the list of the reads of history, each of which covers one revision."""
    monkeypatch.setattr(history, "EVENTS_BYTES", 1)
    put(store, 100)
    events_after, found = store.events_after, []

    def counted(after, is_wanted):
        found.append(after + 1)
        return events_after(after, is_wanted)

    monkeypatch.setattr(store, "events_after", counted)
    return found


async def test_watches_at_different_revisions_come_to_share_their_reads(hub, reads):
    streams = {start: watch(hub, start) for start in range(2, 60, 3)}
    await dispatch(hub)
    assert len(reads) <= 200
    for start, stream in streams.items():
        assert list(itertools.chain(*revisions_by_reply(stream))) == list(range(start, 102))


async def test_a_watch_that_is_far_behind_does_not_delay_one_that_is_close(hub, reads):
    watch(hub, 2)
    watch(hub, 100)
    await dispatch(hub)
    assert reads.index(101) < 10
