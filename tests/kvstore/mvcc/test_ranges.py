"""Range on a store with so many keys that slices, sorted runs and seeks matter."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import ApiError
from kvstore.mvcc import history, ranges
from kvstore.mvcc.keys import HEADER_BYTES, index_key, index_prefix, index_prefix_end, unpack_header
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store import Store
from tests.kvstore.model import Model
from tests.support.kvstore.helpers import ask, everything, fill, needs_key_index


@pytest.mark.slow
async def test_against_the_model_with_many_keys_and_hot_ones(store: Store) -> None:
    random_ = random.Random(1)
    model = Model()
    requests: list[Any] = []
    for _ in range(300):
        key = b"k%02d" % random_.randrange(30)
        if random_.random() < 0.2:
            requests.append(DeleteRangeRequest(key=key))
        else:
            requests.append(PutRequest(key=key, value=b"%d" % random_.randrange(9)))
    # More versions than a read at an old revision steps over: it must seek, from the middle too.
    requests += [PutRequest(key=b"k15", value=b"%d" % i) for i in range(3 * history.VERSIONS_WALKED_MAX)]
    requests += [DeleteRangeRequest(key=b"k15"), PutRequest(key=b"k16")]
    for request in requests:
        model.write(request)
    fill(store, *requests)
    for revision in [0, *range(1, model.revision + 1, 7), model.revision - 1, model.revision]:
        for fields in (
            {},
            {"limit": 5},
            {"count_only": True},
            {"keys_only": True, "sort_order": 2},
            {"sort_order": 1, "sort_target": 4, "limit": 7},
            {"sort_order": 2, "sort_target": 3, "limit": 3},
            {"sort_target": 3, "limit": 3},
            {"sort_target": 1},
            {"min_mod_revision": 40, "max_mod_revision": 200, "limit": 4},
            {"min_create_revision": 40, "max_create_revision": 120},
        ):
            request = everything(revision=revision, **fields)
            assert await ask(store, request) == model.read(request), request
        for key in (b"k15", b"k16"):
            request = RangeRequest(key=key, revision=revision)
            assert await ask(store, request) == model.read(request), request


async def test_sorted_runs_and_slices_do_not_change_the_answer(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tiny runs, merged, give the same as one sort. Equal values stay in key order in both directions."""
    fill(store, *(PutRequest(key=b"%03d" % i, value=b"%d" % (i * 7 % 5)) for i in range(200)))
    requests = [
        everything(sort_order=order, sort_target=target, limit=limit)
        for order in (1, 2)
        for target in (0, 3, 4)
        for limit in (0, 1, 50)
    ]
    whole = [await ask(store, request) for request in requests]
    for name, value in (("SORT_RUN", 7), ("COUNT_CHUNK", 3)):
        monkeypatch.setattr(ranges, name, value)
    assert [await ask(store, request) for request in requests] == whole
    by_value = whole[requests.index(everything(sort_order=2, sort_target=4))]
    expected = sorted((kv for kv in by_value.kvs), key=lambda kv: kv.key)
    expected.sort(key=lambda kv: kv.value, reverse=True)
    assert list(by_value.kvs) == expected


@pytest.mark.usefixtures("paused_everywhere")
async def test_a_long_read_lets_the_loop_turn_and_sees_one_state(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Writes come between its slices, but it answers from the state at its start, with that revision."""
    monkeypatch.setattr("kvstore.mvcc.view.SLICE_BYTES", 1)
    fill(store, *(PutRequest(key=b"%04d" % i) for i in range(500)))
    revision = store.revision
    reading = asyncio.ensure_future(store.range(everything()))
    turns = 0
    while not reading.done():
        await asyncio.sleep(0)
        fill(store, DeleteRangeRequest(key=b"%04d" % (499 - turns)))
        turns += 1
    assert turns > 100
    result = reading.result()
    assert (result.count, len(result.items), result.revision) == (500, 500, revision)


@pytest.mark.usefixtures("paused_everywhere")
async def test_an_abandoned_read_releases_its_view(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.mvcc.view.SLICE_BYTES", 1)
    fill(store, *(PutRequest(key=b"%04d" % i) for i in range(100)))
    reading = asyncio.ensure_future(store.range(everything()))
    await asyncio.sleep(0)
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading
    fill(store, PutRequest(key=b"after"))


@pytest.mark.usefixtures("paused_everywhere")
async def test_a_read_under_way_when_the_store_closes(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.mvcc.view.SLICE_BYTES", 1)
    fill(store, *(PutRequest(key=b"%04d" % i) for i in range(100)))
    reading = asyncio.ensure_future(store.range(everything()))
    await asyncio.sleep(0)
    store.close()
    with pytest.raises(ApiError, match="server stopped"):
        await reading


async def test_an_answer_has_a_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranges, "RESPONSE_BYTES_MAX", 300_000)
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(90_000)) for i in range(9)))
    with pytest.raises(ApiError, match="too large"):
        await ask(store, everything())
    with pytest.raises(ApiError, match="too large"):
        await ask(store, everything(sort_order=2, sort_target=3, limit=5))
    # What is not sent does not count.
    assert (await ask(store, everything(count_only=True))).count == 9
    assert len((await ask(store, everything(keys_only=True))).kvs) == 9
    assert len((await ask(store, everything(sort_order=2, sort_target=3, limit=1))).kvs) == 1
    # In the log it is a result like another, and nothing of the txn remains.
    read = RequestOp(request_range=everything())
    put = RequestOp(request_put=PutRequest(key=b"x"))
    [result] = fill(store, TxnRequest(success=[put, read]))
    assert isinstance(result, ApiError) and "too large" in result.message
    assert store.get_nowait(b"x") is None


@pytest.mark.parametrize("revision", [0, 10])
@pytest.mark.parametrize(
    "options", [{}, {"min_mod_revision": 4}, {"sort_order": 2}, {"sort_order": 2, "sort_target": 3}]
)
async def test_a_page_ends_at_its_size_limit(store: Store, monkeypatch, revision, options) -> None:
    fill(store, *(PutRequest(key=b"%d" % (i % 9), value=b"%02d" % i * 45_000) for i in range(12)))
    request = everything(limit=100, revision=revision, **options)
    whole = await store.range(request)
    monkeypatch.setattr(ranges, "RESPONSE_BYTES_MAX", 300_000)
    for page_bytes, length in ((300_000, 3), (1, 1)):
        page = await store.range(request, page_bytes=page_bytes)
        assert page == whole._replace(items=whole.items[:length], more=True)


async def test_the_ranges_of_a_txn_share_the_limit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit for each range, one request with a hundred scans could fill the memory of every member."""
    monkeypatch.setattr(ranges, "RESPONSE_BYTES_MAX", 10_000)
    fill(store, *(PutRequest(key=b"%d" % i, value=bytes(3000)) for i in range(2)))
    before = await store.hash_all()
    read = RequestOp(request_range=everything())
    child = RequestOp(request_txn=TxnRequest(success=[read]))
    delete = RequestOp(request_delete_range=DeleteRangeRequest(key=b"0", range_end=b"2", prev_kv=True))
    put = RequestOp(request_put=PutRequest(key=b"x"))
    assert (await store.txn(TxnRequest(success=[read]))).responses[0].response_range.count == 2
    for ops in ([read, read], [read, child], [child, child]):
        with pytest.raises(ApiError, match="too large"):
            await store.txn(TxnRequest(success=ops))
    for ops in ([put, read, child], [read, delete], [child, delete]):
        [result] = fill(store, TxnRequest(success=ops))
        assert isinstance(result, ApiError) and "too large" in result.message
    assert await store.hash_all() == before


async def test_reads_of_compacted_and_future_revisions_are_refused(store: Store) -> None:
    fill(store, *(PutRequest(key=b"a") for _ in range(9)))
    fill(store, CompactionRequest(revision=5))
    assert (await ask(store, RangeRequest(key=b"a", revision=5))).kvs[0].version == 4
    with pytest.raises(ApiError, match="mvcc: required revision has been compacted"):
        await ask(store, RangeRequest(key=b"a", revision=4))
    with pytest.raises(ApiError, match="mvcc: required revision is a future revision"):
        await ask(store, RangeRequest(key=b"a", revision=11))
    with pytest.raises(ApiError, match="compacted"):
        await store.hash_revisions(4)


async def test_hashes_tell_states_apart(store: Store) -> None:
    fill(store, PutRequest(key=b"a", value=b"1"))
    first = await store.hash_revisions(0)
    fill(store, PutRequest(key=b"a", value=b"2"))
    second = await store.hash_revisions(0)
    assert second != first
    assert (await store.hash_revisions(2))[0] == first[0]  # the past does not change
    fill(store, DeleteRangeRequest(key=b"a"))
    assert (await store.hash_revisions(0))[0] != second[0]


async def test_a_hash_covers_revisions_too(store: Store, tmp_path: Path) -> None:
    """Two deletes in one revision or in two leave equal tombstones at different places."""
    other = Store(str(tmp_path / "other"))
    for each in (store, other):
        fill(each, PutRequest(key=b"a"), PutRequest(key=b"b"))
    fill(store, DeleteRangeRequest(key=b"a"), DeleteRangeRequest(key=b"b"))
    fill(other, DeleteRangeRequest(key=b"a", range_end=b"c"))
    assert (await store.hash_revisions(0))[0] != (await other.hash_revisions(0))[0]
    other.close()


def test_index_keys_sort_as_their_keys() -> None:
    random_ = random.Random(2)
    names = {bytes(random_.choices([0, 1, 2, 254, 255], k=random_.randrange(1, 5))) for _ in range(400)}
    assert sorted(names) == [index_key(prefix) for prefix in sorted(map(index_prefix, names))]
    for name in names:
        prefix = index_prefix(name)
        assert all(
            not prefix <= index_prefix(other) < index_prefix_end(prefix) for other in names if other != name
        )


def test_headers_hold_what_was_written(store: Store) -> None:
    fill(store, PutRequest(key=b"a", value=b"one"), PutRequest(key=b"a", value=b"two"))
    stored = store.get_nowait(b"a")
    assert stored is not None
    assert unpack_header(stored) == (2, 3, 2, 0) and stored[HEADER_BYTES:] == b"two"


@pytest.mark.parametrize("has_index", [pytest.param(True, marks=needs_key_index), False])
async def test_pages_are_not_counted_again(store: Store, monkeypatch: pytest.MonkeyPatch, has_index) -> None:
    """Whatever is written meanwhile, each page has the right number of remaining keys as of its revision."""
    if not has_index:
        store._database.known_keys = None
    fill(store, *(PutRequest(key=b"p%02d" % number) for number in range(50)))
    counted = []

    def count(view, span, revision):
        counted.append(span)
        return (yield from count_all(view, span, revision))

    count_all = ranges._count
    monkeypatch.setattr(ranges, "_count", count)
    request, left = RangeRequest(key=b"p", range_end=b"q", limit=10), 50
    while True:
        found = await store.range(request)
        assert (found.count, found.more) == (left, left > 10)
        if not found.more:
            break
        left -= 10
        fill(store, PutRequest(key=b"p%02d-later" % left), DeleteRangeRequest(key=b"p49"))
        request.key = found.items[-1][0] + b"\x00"
        request.revision = request.revision or found.revision
    assert len(counted) == (0 if has_index else 1)
