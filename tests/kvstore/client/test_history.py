"""The history of keys, on etcd and on our server. It must be complete, and end without a timeout."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, nullcontext

import pytest

from coordinator import RECORDS_PREFIX
from kvstore.client import (
    Client,
    Delete,
    Put,
    RequestRefused,
    SyncClient,
    Txn,
    changes,
    history,
    prefix_range,
)
from kvstore.key_ranges import RESERVED_PREFIX
from kvstore.mvcc import history as stored_history
from kvstore.pb import kv_pb2, rpc_pb2


@pytest.fixture
async def client(history_endpoint: str) -> AsyncIterator[Client]:
    async with Client(history_endpoint, timeout_s=60, connect_timeout_s=60) as opened:
        yield opened


@pytest.fixture(params=["known", "unknown"])
def version(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the client does not know the server's version, only reads can show it the end."""
    if request.param == "unknown":
        monkeypatch.setattr(changes, "has_ordered_progress", lambda _: None)


async def listed(events) -> list[tuple]:
    """Return kind, revision and value of each event. Other tests compact the shared servers."""
    found = [(event.kind, event.revision, event.kv.value) async for event in events]
    return found[1:] if found and found[0][0] == "COMPACTED" else found


@pytest.mark.sampled(cases=1)
@pytest.mark.usefixtures("version")
async def test_lives_that_have_left_no_trace_are_listed(client: Client, key: str) -> None:
    expected = []
    for value in (b"1", b"2"):
        expected.append(("PUT", (await client.put(key, value)).header.revision, value))
        await client.put(key + "other", value)
        expected.append(("DELETE", (await client.delete(key)).header.revision, b""))
    await client.put(key + "other")
    assert await listed(client.history(key)) == expected
    assert len(await listed(client.history_prefix(key))) == 7
    assert await listed(client.history(key + "never")) == []


async def test_the_last_change_is_found_by_reads(client: Client, key: str) -> None:
    async def last_change() -> int:
        newest = (await client.put("elsewhere")).header.revision
        return await client._history_reader(None).last_change(*prefix_range(key), start, newest)

    start = (await client.put("elsewhere")).header.revision
    assert await last_change() == start
    for operations in ([Put(key + "a")], [Put(key + "b"), Delete(key + "a")], [Delete(key + "b")]):
        revision = (await client.txn(Txn().then(*operations))).header.revision
        assert await last_change() == revision


@pytest.mark.slow
@pytest.mark.usefixtures("version")
@pytest.mark.parametrize("count", [1000, 2100])
async def test_more_revisions_than_etcd_sends_at_once(client: Client, key: str, count: int) -> None:
    for number in range(count - 1):
        await client.put(key, str(number))
    await client.delete(key)
    await client.put(key + "other")
    values = [value for _, _, value in await listed(client.history(key))]
    assert values == [b"%d" % number for number in range(count - 1)] + [b""]


@pytest.mark.slow
async def test_large_responses_come_in_fragments(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "RESPONSE_BYTES_MAX", 2_200_000)
    for name in "abcde":
        await client.put(key + name * 500_000)
    await client.delete_prefix(key)
    assert [kind for kind, _, _ in await listed(client.history_prefix(key))] == ["PUT"] * 5 + ["DELETE"] * 5


@pytest.mark.slow
async def test_it_says_up_to_where_it_is_compacted(client: Client, key: str) -> None:
    await client.put(key, "compacted")
    kept = (await client.put(key, "kept")).header.revision
    await client.put(key + "gone")
    compacted = (await client.delete(key + "gone")).header.revision
    await client.compact(compacted, physical=True)
    await client.put(key, "new")
    assert [(each.kind, each.revision, each.kv.value) async for each in client.history_prefix(key)] == [
        ("COMPACTED", compacted, b""),
        ("PUT", kept, b"kept"),
        ("PUT", compacted + 1, b"new"),
    ]


async def test_it_ends_at_the_revision_at_which_it_began(client: Client, key: str) -> None:
    await client.put(key, "1")
    await client.put(key + "other")
    values = []
    async for event in client.history(key):
        values.append(event.kv.value)
        await client.put(key, "later")
    assert values[-1] == b"1"


async def write_large_revisions(client: Client, key: str) -> list[tuple]:
    """Write two revisions of 100 keys, between small ones. Return their history."""
    for write in ([Put(f"{key}{number}", "v") for number in range(100)], [Delete(*prefix_range(key))]):
        await client.put(key + "before", "b")
        await client.put("elsewhere")
        await client.txn(Txn().then(*write))
    await client.put(key + "after", "a")
    return await listed(client.history_prefix(key))


async def test_revisions_that_are_too_large_for_a_watch_are_listed(
    ours: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Client(ours, timeout_s=60) as client:
        whole = await write_large_revisions(client, key)
        monkeypatch.setattr(stored_history, "RESULT_BYTES_MAX", 1000)
        both = await asyncio.gather(*(listed(client.history_prefix(key)) for _ in range(2)))
        assert len(whole) == 204 and both == [whole, whole]


async def test_it_fails_at_the_end_if_the_server_may_have_dropped_events(
    ours: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Client(ours, timeout_s=60) as client:
        await write_large_revisions(client, key)
        monkeypatch.setattr(stored_history, "RESULT_BYTES_MAX", 1000)
        monkeypatch.setattr(history, "_CAUGHT_UP_TEXT", "what the server never says")
        deletes = 0
        with pytest.raises(RequestRefused, match=r"may omit changes.*too many events"):
            async for event in client.history_prefix(key):
                deletes += event.kind == "DELETE"
        assert deletes == 101


def test_the_coordinators_records_are_hidden_unless_asked_for(history_endpoint: str) -> None:
    assert RECORDS_PREFIX.encode() == RESERVED_PREFIX
    record = RESERVED_PREFIX + b"history"
    with SyncClient(history_endpoint, timeout_s=60) as client:
        client.put(record)
        client.delete(record)
        assert record not in [each.kv.key for each in client.history_prefix("quorumlog")]
        assert record in [each.kv.key for each in client.history_prefix("quorumlog", include_reserved=True)]
        assert record in [each.kv.key for each in client.history(record)]


async def test_a_stream_that_breaks_within_a_revision_repeats_nothing() -> None:
    def response(keys: str, **fields) -> rpc_pb2.WatchResponse:
        events = [kv_pb2.Event(kv={"key": key.encode(), "mod_revision": 5}) for key in keys]
        return rpc_pb2.WatchResponse(events=events, **fields)

    streams = iter([[response("ab", fragment=True), None], [response("a", fragment=True), response("bc")]])

    class Calls:
        async def subscribe(self, *_):
            for each in next(streams):
                yield each

    past = changes.HistoryReader(None, lambda _: nullcontext(Calls()), 1)
    async with aclosing(past.changes((b"a", b"z"), 3, 5, response_bytes_max=100, fragment=True)) as found:
        assert [kv.key async for kv in found] == [b"a", b"b", b"c"]


def test_which_versions_notify_in_order() -> None:
    assert all(map(changes.has_ordered_progress, ("3.4.31", "3.5.13", "3.6.0-rc.1", "4.0.0")))
    assert {changes.has_ordered_progress(each) for each in ("3.3.40", "3.4.30", "3.5.0", "3.5.12")} == {False}
    assert changes.has_ordered_progress("") is None
