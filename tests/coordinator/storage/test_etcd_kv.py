"""The key-value interface on a real etcd: the feed comes first, whatever happens to the watch."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, closing

import pytest

from coordinator.storage.etcd import kv as kv_module
from coordinator.storage.etcd import mirror
from coordinator.storage.etcd.kv import EtcdKV
from coordinator.storage.etcd.mirror import MirrorLost
from coordinator.storage.keys import MARKER
from coordinator.storage.keys import PREFIX as P
from coordinator.storage.kv import Change, Item, KVUnavailable, Write, prefix_end
from kvstore.client import Client, OutcomeUnknown, Put, Txn
from tests.support.cluster.cluster import HANG_S, LocalCluster, started, wait_until
from tests.support.coordinator.on_etcd import etcd_kv, private_etcd

pytestmark = pytest.mark.slow

A, B = P + "a", P + "b"


class Lagging(Client):
    """A client whose watches a test can delay, or silence for ever."""

    def __init__(self, endpoints: list[str]) -> None:
        super().__init__(endpoints, timeout_s=HANG_S)
        self.lag_s = 0.0
        self.is_silent = False
        """Whether a watch gets stuck at its next event."""
        self.has_stuck = asyncio.Event()

    async def watch_prefix(self, *args, **kwargs):
        async with aclosing(super().watch_prefix(*args, **kwargs)) as events:
            async for event in events:
                await asyncio.sleep(self.lag_s)
                if self.is_silent:
                    self.has_stuck.set()
                    await asyncio.Event().wait()
                yield event


@pytest.fixture(autouse=True)
def _patience(monkeypatch) -> None:
    monkeypatch.setattr(kv_module, "TIMEOUT_S", HANG_S)


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with private_etcd("--quota-backend-bytes", str(32 << 20)) as etcd:
        yield etcd


@pytest.fixture
async def other(cluster: LocalCluster) -> AsyncIterator[Client]:
    """Another program that uses the same etcd."""
    async with Client(cluster.endpoints, timeout_s=HANG_S) as client:
        yield client


@pytest.fixture
def client(cluster: LocalCluster) -> Lagging:
    return Lagging(cluster.endpoints)


@pytest.fixture
async def kv(client: Lagging) -> AsyncIterator[EtcdKV]:
    async with etcd_kv(client) as running:
        yield running


@pytest.fixture
def feed(kv: EtcdKV) -> list[Change | None]:
    received: list[Change | None] = []
    kv.follow(P, lambda changes: received.extend(changes or [None]), [P + "ignored/"])
    return received


async def test_the_feed_has_what_a_call_has_seen(kv, feed, client, other, cluster) -> None:
    client.lag_s = 0.03
    first = await kv.write(Write({A: 0}, {A: b"1", P + "ignored/x": b""}))
    assert feed == [Change(A, b"1", first)]

    deleted = (await other.delete(A)).header.revision
    await other.put("foreign", "this revision has no event")
    assert await kv.write(Write({A: first}, {A: b"2"})) is None
    assert feed[1:] == [Change(A, None, deleted)]
    assert await kv.get(A) is None
    assert await kv.write(Write(deletes=[A])), "it changes nothing, and still returns"

    async with etcd_kv(Client(cluster.endpoints)) as second:
        written = await second.write(Write(puts={B: b"3"}))
    last = (await other.put("foreign")).header.revision
    await kv.catch_up()
    assert feed[2:] == [Change(B, b"3", written)]
    assert await kv.get(B) == Item(B, b"3", written)
    assert (await other.range(A)).header.revision == last, "catching up writes nothing"


async def test_concurrent_writes_share_a_txn_and_each_has_its_own_conditions(kv) -> None:
    revisions = await asyncio.gather(
        *(kv.write(Write({f"{P}{n}": n % 2}, {f"{P}{n}": b""})) for n in range(10))
    )
    assert revisions == [revisions[0], None] * 5
    racing = await asyncio.gather(*(kv.write(Write({A: 0}, {A: b"%d" % n})) for n in range(5)))
    assert len([*filter(None, racing)]) == 1


@pytest.mark.parametrize(("writes", "operations"), [(70, 96), (2, 97), (1, 126), (1, 127), (1, 2_400)])
async def test_wide_writes_fit_and_are_atomic(kv, writes: int, operations: int) -> None:
    def write(number: int) -> Write:
        puts = {f"{P}k/{number}/{each}": b"" for each in range(operations)}
        return Write(dict.fromkeys([*puts][:100], 0), puts)

    revisions = await asyncio.gather(*(kv.write(write(number)) for number in range(writes)))
    for number, revision in enumerate(revisions):
        prefix = f"{P}k/{number}/"
        assert [item.revision for item in await kv.range(prefix, prefix_end(prefix))] == [
            revision
        ] * operations


async def test_a_write_that_is_too_large_fails_alone(kv) -> None:
    sizes = (1_400_000, 1_600_000, 1, 1_400_000)
    results = await asyncio.gather(
        *(kv.write(Write(puts={f"{P}{n}": bytes(size)})) for n, size in enumerate(sizes)),
        return_exceptions=True,
    )
    assert [type(result) for result in results] == [int, KVUnavailable, int, int]
    assert not results[1].may_be_applied


async def test_loading_reads_every_key_once_and_ranges_are_in_order(other, client, monkeypatch) -> None:
    monkeypatch.setattr(mirror, "PAGE_KEYS", 3)
    names = sorted(
        f"{P}{a}{b}" for a in ("", "g/1", "g/10/", "g/2", "status/") for b in ("a", "aa", "aab", "b", "~")
    )
    strays = [P.encode() + b"h\xff" + bytes([n]) for n in range(250, 256)]
    await other.txn(Txn().then(*map(Put, (*names, *strays, P[:-1], prefix_end(P)))))
    async with etcd_kv(client) as kv:
        assert [item.key for item in await kv.range("", "\x7f")] == names
        assert [item.key for item in await kv.range(names[1] + "\0", names[9], limit=2)] == names[2:4]
        assert [item.key for item in await kv.range(P, names[9], limit=2, backwards=True)] == names[8:6:-1]


async def test_pages_stay_small_when_large_values_follow_small_ones(other, monkeypatch) -> None:
    monkeypatch.setattr(mirror, "PAGE_BYTES", 10_000)
    monkeypatch.setattr(mirror, "PAGE_BYTES_MAX", 40_000)
    sizes = [0] * 500 + [3_000] * 100 + [50_000] + [0] * 500
    for number, size in enumerate(sizes):
        revision = (await other.put(f"{P}g/{number:04}", bytes(size))).header.revision
    loaded = [[len(kv.value) for kv in page] async for page in mirror.read_pages(other, revision)]
    assert [size for page in loaded for size in page] == sizes
    assert [page for page in loaded if sum(page) > 40_000] == [[50_000]]
    assert max(map(len, loaded[-20:])) > 100, "they grow again"


async def test_a_full_etcd_deletes_a_range(kv, feed, other) -> None:
    await kv.write(Write(puts={A: b"1", B: b"2"}))
    with pytest.raises(OutcomeUnknown, match="space exceeded"):
        for _ in range(100):
            await other.put("foreign", bytes(1 << 20))
    with pytest.raises(KVUnavailable, match="space exceeded"):
        await kv.write(Write(deletes=[A]))
    await kv.delete_range(A, B)
    assert (feed[-1].key, feed[-1].value) == (A, None)
    assert await kv.get(B)
    await other.delete("foreign")
    await kv.delete_range(A, B)  # has no event to wait for


async def test_a_silent_watch_is_replaced(kv, feed, client) -> None:
    client.is_silent = True
    writing = asyncio.create_task(kv.write(Write(puts={A: b"1"})))
    await client.has_stuck.wait()
    client.is_silent = False
    revision = await writing
    assert feed == [Change(A, b"1", revision)]


async def test_a_watch_resumes_after_a_restart_of_etcd(kv, feed, cluster) -> None:
    first = await kv.write(Write(puts={A: b"1"}))
    await cluster.stop(0)
    with pytest.raises(KVUnavailable):
        await kv.catch_up()
    assert await kv.get(A) == Item(A, b"1", first)
    await started(cluster)
    async with etcd_kv(Client(cluster.endpoints)) as second:
        revision = await second.write(Write(deletes=[A]))

    async def has_arrived() -> bool:
        return len(feed) > 1

    await wait_until(has_arrived, "the change arrives")
    assert feed == [Change(A, b"1", first), Change(A, None, revision)]


async def test_changes_that_were_compacted_are_reported_as_lost(kv, feed, client, other) -> None:
    """The compaction is at exactly the revision of a delete, whose event etcd 3.5.1 then leaves out."""
    await kv.write(Write(puts={A: b"1"}))
    client.is_silent = True
    await other.compact((await other.delete(A)).header.revision, physical=True)
    await client.has_stuck.wait()
    client.is_silent = False
    assert await kv.write(Write(puts={B: b"2"}))
    assert None in feed
    assert [item.key for item in await kv.range(P, prefix_end(P))] == [B, MARKER]


async def test_the_mirror_of_another_history_is_given_up(cluster, other) -> None:
    """The cluster has the same id, as after a restore with the same token."""
    await other.put(A)
    with closing(EtcdKV(other)) as kv:
        await kv.load()
        cluster.kill(0)
        cluster.wipe(0)
        cluster.start()
        with pytest.raises(MirrorLost, match="revision has gone back from 2 to 1"):
            await asyncio.wait_for(kv.run(), HANG_S)
        with pytest.raises(KVUnavailable, match="gone back") as caught:
            await kv.write(Write(puts={B: b""}))
        assert not caught.value.may_be_applied
