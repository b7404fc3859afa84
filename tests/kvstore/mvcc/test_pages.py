"""Paginated lists at a fixed revision, served by several members in turn while others write."""

from contextlib import closing
from itertools import cycle
from random import Random

import pytest

from kvstore.mvcc import deletes, pages
from kvstore.mvcc.keys import EVENT, Span, pack_revision, tombstone_event
from kvstore.mvcc.pages import PageCache
from kvstore.mvcc.ranges import fill_response, range_over
from kvstore.mvcc.view import SnapshotView
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest
from kvstore.slices import run_at_once
from tests.kvstore.model import Model
from tests.support.kvstore.helpers import fill, filled, needs_key_index, sweep_all

KEYS, PAGE_KEYS = 2000, 40


def key(number: int) -> bytes:
    return b"k%06d" % number


def page(first: int, revision: int) -> RangeRequest:
    return RangeRequest(key=key(first), range_end=b"l", limit=PAGE_KEYS, revision=revision)


def read(store, request, cache, hidden=None) -> RangeResponse:
    """Members have equal states, so a cache stands for a member."""
    response = RangeResponse()
    with closing(store._view()) as view:
        run_at_once(fill_response(response, run_at_once(range_over(view, request, cache, hidden=hidden))))
    return response


def random_write(random: Random):
    number = random.randrange(150)
    put, delete = PutRequest(key=key(number), value=random.randbytes(2)), DeleteRangeRequest(key=key(number))
    several = DeleteRangeRequest(key=key(number + 1), range_end=key(number + 8))
    txn = TxnRequest(success=[{"request_put": put}, *[{"request_delete_range": several}] * 2])
    return random.choices([put, delete, several, txn], [30, 8, 1, 1])[0]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("condition", ["usual", "no index", "large deletes", "little memory"])
def test_pages_equal_the_model(store, monkeypatch, condition: str, seed: int) -> None:
    if condition == "no index":
        store._database.known_keys = None
    elif condition == "large deletes":
        monkeypatch.setattr(deletes, "LARGE_DELETE_KEYS", 2)
    elif condition == "little memory":
        for name, value in (("DIFF_BYTES_MAX", 400), ("DIFFS_MAX", 2), ("COUNTS_MAX", 4)):
            monkeypatch.setattr(pages, name, value)
    random, model, members = Random(seed), Model(), [PageCache(), PageCache()]
    writes, revisions = [PutRequest(key=key(number)) for number in range(150)], []
    for step in range(200):
        fill(store, *writes)
        for write in writes:
            model.write(write)
        if step % 30 == 0:
            revisions.append(store.revision)
        if step % 7 == 0:
            sweep_all(store)
        for revision in revisions[-2:]:
            request = page(random.randrange(120), revision)
            request.range_end, request.limit = random.choice([b"\0", key(110)]), random.choice([0, 1, 9, 9])
            request.count_only = random.random() < 0.1
            assert read(store, request, random.choice(members)) == model.read(request), request
        writes = [random_write(random)]


def test_a_read_that_was_overtaken_keeps_its_own_diff(store) -> None:
    filled(store, 1000)
    revision, cache = store.revision, PageCache()

    def deleted(view):
        return run_at_once(cache.diff(view, Span(b"k", b"l"), revision, 100, has_more=True)).deleted

    fill(store, DeleteRangeRequest(key=key(1)))
    with closing(store._view()) as earlier:
        first = deleted(earlier)
        fill(store, PutRequest(key=key(1)), DeleteRangeRequest(key=key(2)))
        with closing(store._view()) as later:
            assert deleted(later) == [key(2)]
        assert first == deleted(earlier) == [key(1)]


def test_a_replayed_txn_ignores_the_tombstones_that_it_wrote_before_a_crash(store) -> None:
    filled(store, 1000)
    store._db.put(EVENT + pack_revision(store.revision + 1, 1), tombstone_event(key(0)))
    put, delete = {"key": b"other"}, {"key": b"k", "range_end": b"l"}
    ops = [{"request_put": put}, {"request_range": page(0, store.revision)}, {"request_delete_range": delete}]
    [applied] = fill(store, TxnRequest(success=ops))
    assert applied.responses[1].response_range.count == 1000


@pytest.fixture
def reads(monkeypatch) -> list[bytes]:
    """The records that views have read."""
    records, items, get, last = [], SnapshotView.items, SnapshotView.get, SnapshotView.last

    def noted(record, result):
        records.append(record)
        return result

    monkeypatch.setattr(SnapshotView, "items", lambda *args: (noted(each[0], each) for each in items(*args)))
    monkeypatch.setattr(SnapshotView, "get", lambda *args: noted(args[1], get(*args)))
    monkeypatch.setattr(SnapshotView, "last", lambda *args: noted(args[1], last(*args)))
    return records


def list_beside_writes(store, earlier_writes, hidden=None) -> None:
    """List all keys from three members. After each page, one is updated, one created and one deleted."""
    filled(store, KEYS)
    revision, random, members = store.revision, Random(0), cycle([PageCache() for _ in range(3)])
    fill(store, *earlier_writes)
    for first in range(0, KEYS, PAGE_KEYS):
        found = read(store, page(first, revision), next(members), hidden)
        assert [(kv.key, kv.value) for kv in found.kvs] == [(key(first + n), b"v") for n in range(PAGE_KEYS)]
        assert found.count == KEYS - first
        one, two, three = map(key, random.sample(range(KEYS), 3))
        fill(store, PutRequest(key=one), PutRequest(key=two + b"+"), DeleteRangeRequest(key=three))


@pytest.mark.sampled(cases=1)
@needs_key_index
@pytest.mark.parametrize("hidden", [None, Span(b"kx", b"ky")])
def test_a_list_reads_each_key_once_and_each_event_once_per_member(store, reads, hidden) -> None:
    list_beside_writes(store, [PutRequest(key=b"other")] * 100, hidden)
    events = store.revision - KEYS
    assert len(reads) < 1.25 * KEYS + 3 * events


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("writes", "has_index"),
    [
        pytest.param([PutRequest(key=b"other")], False, id="no index"),
        pytest.param([PutRequest(key=b"other")] * 2 * KEYS, True, id="many writes"),
        pytest.param([PutRequest(key=b"other", value=bytes(5000))] * (KEYS // 2), True, id="large writes"),
        pytest.param([DeleteRangeRequest(key=key(KEYS // 2), range_end=b"l")], True, id="a large delete"),
    ],
)
def test_a_list_from_history_is_linear_too(store, reads, writes, has_index: bool) -> None:
    """Each member passes a key twice. Counting the rest for each page would read it 25 times on average."""
    if not has_index:
        store._database.known_keys = None
    list_beside_writes(store, writes)
    assert len(reads) < 10 * KEYS
