"""Watches of the client, with a real etcd behind connections that break."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing

import pytest

from kvstore.client import Client, HistoryCompacted, Put, RequestRefused, SyncClient, Txn, Unavailable, watch
from kvstore.watch.hub import WatchHub
from tests.support.cluster.cluster import HANG_S
from tests.support.endpoints import refusing_endpoint
from tests.support.relay import Relay


async def test_every_change_comes_once_while_connections_break(etcd: str, key: str) -> None:
    port = int(etcd.rpartition(":")[2])
    numbers = range(12)
    async with Relay(port) as first, Relay(port) as second, Client(etcd) as writer:
        start = (await writer.put(key, "0")).header.revision
        async with Client(f"127.0.0.1:{first.port},127.0.0.1:{second.port}") as client:
            seen = []
            async with aclosing(client.watch(key, start_revision=start)) as events:
                async for event in events:
                    seen.append(event.kv.value)
                    if len(seen) == len(numbers):
                        break
                    if len(seen) % 3 == 0:
                        first.abort()
                        second.abort()
                    await writer.put(key, str(len(seen)))
    assert seen == [b"%d" % number for number in numbers]


async def test_changes_without_a_connection_come_later(etcd: str, key: str) -> None:
    async with (
        Relay(int(etcd.rpartition(":")[2])) as relay,
        Client(etcd) as writer,
        Client(f"127.0.0.1:{relay.port}") as client,
        aclosing(client.watch(key)) as events,
    ):
        first = asyncio.create_task(anext(events))
        while not first.done():  # until the watch has begun
            revision = (await writer.put(key, "first")).header.revision
        relay.close()
        relay.abort()
        await writer.put(key, "second")
        await relay.listen()
        seen = [first.result(), await anext(events)]
        while seen[-1].kv.value == b"first":
            seen.append(await anext(events))
    revisions = [event.revision for event in seen]
    assert revisions == list(range(revisions[0], revision + 2))


async def test_a_watch_from_now_misses_nothing_if_it_breaks_before_its_first_event(
    etcd: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun = asyncio.Event()
    monkeypatch.setattr(watch, "raise_if_canceled", lambda _: has_begun.set())  # it sees each response
    async with (
        Relay(int(etcd.rpartition(":")[2])) as relay,
        Client(etcd) as writer,
        Client(f"127.0.0.1:{relay.port}") as client,
        aclosing(client.watch(key)) as events,
        asyncio.timeout(HANG_S),
    ):
        first = asyncio.create_task(anext(events))
        await has_begun.wait()
        relay.close()
        relay.abort()
        has_begun.clear()
        await writer.put(key, "while it is down")
        await relay.listen()
        await has_begun.wait()
        await writer.put(key, "afterwards")
        assert (await first).kv.value == b"while it is down"


async def test_what_an_event_tells(etcd: str, key: str) -> None:
    async with Client(etcd) as client:
        written = await client.put(key + "/a", "old")
        await client.txn(Txn().then(Put(key + "/a", "new"), Put(key + "/b", "other")))
        await client.delete_prefix(key)
        start = written.header.revision + 1
        async with aclosing(client.watch_prefix(key, start_revision=start, prev_kv=True)) as events:
            found = [await anext(events) for _ in range(4)]
    assert [(event.kind, event.revision - start, event.has_more) for event in found] == [
        ("PUT", 0, True),
        ("PUT", 0, False),
        ("DELETE", 1, True),
        ("DELETE", 1, False),
    ]
    assert [event.prev_kv and event.prev_kv.value for event in found] == [b"old", None, b"new", b"other"]


async def test_compacted_history_is_no_silent_gap(etcd: str, key: str) -> None:
    async with Client(etcd) as client:
        for _ in range(3):
            revision = (await client.put(key)).header.revision
        await client.compact(revision)
        with pytest.raises(HistoryCompacted) as caught:
            await anext(client.watch(key, start_revision=revision - 1))
        assert (
            await anext(client.watch(key, start_revision=caught.value.compact_revision))
        ).kv.key == key.encode()


async def test_a_watch_that_cannot_begin_fails_at_once(etcd: str) -> None:
    async with Client(etcd) as client:
        with pytest.raises(RequestRefused, match="range is empty"):
            await anext(client.watch("b", "a"))
    with refusing_endpoint() as endpoint:
        async with Client(endpoint) as client:
            with pytest.raises(Unavailable, match="connection refused"):
                await anext(client.watch("a"))


def test_without_an_event_loop(etcd: str, key: str) -> None:
    with SyncClient(etcd) as client:
        start = client.put(key, "1").header.revision
        for event in client.watch(key, start_revision=start):
            assert event.kv.value == b"1"
            break


async def test_a_watch_tells_when_changes_may_be_missing(endpoint: str, key: str) -> None:
    async with Client(endpoint) as writer, Relay(int(endpoint.rpartition(":")[2])) as relay:
        start = (await writer.put(key, "first")).header.revision
        async with Client(f"127.0.0.1:{relay.port}") as client:
            events = client.watch(key, start_revision=start, tell_stale=True)
            assert (await anext(events)).kv.value == b"first"
            relay.close()
            relay.abort()
            stale = await anext(events)
            assert (stale.kind, stale.revision) == ("STALE", start)
            await writer.put(key, "second")
            await relay.listen()
            told = {(await anext(events)).kind for _ in range(2)}  # etcd 3.5.1 does not keep their order
            assert told == {"PUT", "CURRENT"}
            relay.abort()
            assert [(await anext(events)).kind for _ in range(2)] == ["STALE", "CURRENT"]


@pytest.mark.slow
async def test_a_watch_is_current_when_it_has_told_what_was_missing(ours: str, key: str) -> None:
    async with Client(ours) as writer, Relay(int(ours.rpartition(":")[2])) as relay:
        start = (await writer.put(key, "0")).header.revision
        async with Client(f"127.0.0.1:{relay.port}") as client:
            events = client.watch(key, start_revision=start, tell_stale=True)
            await anext(events)
            relay.close()
            relay.abort()
            assert (await anext(events)).kind == "STALE"
            for number in range(300):
                last = (await writer.put(key, str(number))).header.revision
            await relay.listen()
            kinds = [(await anext(events)).kind for _ in range(301)]
            assert kinds == ["PUT"] * 300 + ["CURRENT"]
            await writer.put(key)
            assert (await anext(events)).revision == last + 1


async def test_a_watch_that_missed_nothing_is_current_without_a_progress_notification(
    ours: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From 3.5.22 on, etcd sends none to a watch that starts after the current revision."""
    monkeypatch.setattr(WatchHub, "request_progress", lambda *_: None)
    monkeypatch.setattr("kvstore.client.watch.PROGRESS_S", 0.1)
    async with Client(ours) as writer, Relay(int(ours.rpartition(":")[2])) as relay, asyncio.timeout(HANG_S):
        start = (await writer.put(key, "first")).header.revision
        async with Client(f"127.0.0.1:{relay.port}") as client:
            events = client.watch(key, start_revision=start, tell_stale=True)
            await anext(events)
            relay.abort()
            assert [(await anext(events)).kind for _ in range(2)] == ["STALE", "CURRENT"]
            for value in (b"second", b"third"):
                await writer.put(key, value)
                assert (await anext(events)).kv.value == value


async def test_closing_the_client_ends_its_watches(endpoint: str, key: str) -> None:
    async with Client(endpoint) as client:
        lease = await client.lease_grant(60)
        start = (await client.put(f"{key}/{lease:x}", lease=lease)).header.revision
        watches = client.watch_prefix(key, start_revision=start), client.watch_leader(key)
        for each in watches:
            await anext(each)
        rest = [asyncio.create_task(anext(each, None)) for each in watches]
        await asyncio.sleep(0)
    assert await asyncio.gather(*rest) == [None, None]
    with pytest.raises(RuntimeError, match="not open"):
        await anext(client.watch(key))


def test_closing_the_client_ends_the_watches_of_other_threads(endpoint: str, key: str) -> None:
    with ThreadPoolExecutor(2) as pool, SyncClient(endpoint) as client:
        lease = client.lease_grant(60)
        start = client.put(f"{key}/{lease:x}", lease=lease).header.revision
        watches = client.watch_prefix(key, start_revision=start), client.watch_leader(key)
        for each in watches:
            next(each)
        rest = [pool.submit(list, each) for each in watches]
        client.close()
        assert [each.result() for each in rest] == [[], []]


async def test_following_a_prefix_through_an_outage_and_a_compaction(ours: str, key: str) -> None:
    async with Client(ours) as writer, Relay(int(ours.rpartition(":")[2])) as relay:
        await writer.put(key + "/b", "1")
        async with Client(f"127.0.0.1:{relay.port}") as client:
            states = client.follow_prefix(key)
            assert [kv.value for kv in await anext(states)] == [b"1"]
            await writer.put(key + "/a", "2")
            assert [kv.value for kv in await anext(states)] == [b"2", b"1"]
            relay.close()
            relay.abort()
            stale = await anext(states)
            assert stale.is_stale and len(stale) == 2
            await writer.delete(key + "/a")
            await writer.compact((await writer.put(key + "/b", "3")).header.revision)
            await relay.listen()
            current = await anext(states)
            assert [kv.value for kv in current] == [b"3"] and not current.is_stale
