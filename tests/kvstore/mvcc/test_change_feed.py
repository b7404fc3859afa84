"""Subscribers of a store receive every change under their prefix, once and in order."""

import pytest

from kvstore import accelerated
from kvstore.mvcc.change_feed import KeyChange
from kvstore.mvcc.deletes import LARGE_DELETE_KEYS
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.store import Store
from tests.support.kvstore.helpers import fill


@pytest.fixture(params=["compiled", "python"], autouse=True)
def made_by(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "python":
        monkeypatch.setattr(accelerated, "routines", None)
    elif accelerated.routines is None:
        pytest.skip("kvstore.accelerated._apply is not compiled")


@pytest.fixture
def told(store: Store):
    found: list = []
    store.feed.follow(b"a/", found.append)
    return found


def test_each_version_in_order_and_nothing_of_other_keys(store: Store, told: list) -> None:
    fill(
        store,
        PutRequest(key=b"a/1", value=b"x"),
        PutRequest(key=b"b", value=b"-"),
        PutRequest(key=b"a/1", value=b"y"),
        DeleteRangeRequest(key=b"a/1"),
    )
    assert told == [
        [KeyChange(b"a/1", b"x", 2), KeyChange(b"a/1", b"y", 4), KeyChange(b"a/1", None, 5)],
    ]
    fill(store, PutRequest(key=b"a", value=b"no"))
    assert len(told) == 1


def test_ignored_keys_are_left_out(store: Store) -> None:
    found: list = []
    store.feed.follow(b"a/", found.append, (b"a/x", b"a/long/prefix"))
    fill(store, *(PutRequest(key=key) for key in (b"a/1", b"a/x", b"a/x1", b"a/long", b"b")))
    assert [change.key for changes in found for change in changes] == [b"a/1", b"a/long"]


def test_a_prefix_that_is_a_text_gives_the_keys_that_are_ascii_as_texts(store: Store) -> None:
    found: list = []
    store.feed.follow("a/", found.extend, ["a/x"])
    fill(store, *(PutRequest(key=key) for key in (b"a/\xff", b"a/\0\x7f", "a/ä".encode(), b"a/x", b"b")))
    assert found == [KeyChange("a/\0\x7f", b"", 3)]


def test_a_failed_txn_is_not_reported(store: Store, told: list) -> None:
    ok = RequestOp(request_put=PutRequest(key=b"a/1", value=b"x"))
    bad = RequestOp(request_put=PutRequest(key=b"a/2", value=b"x", lease=7))
    fill(store, TxnRequest(success=[ok, bad]))
    assert told == []
    fill(store, TxnRequest(success=[ok]))
    assert told == [[KeyChange(b"a/1", b"x", 2)]]


def test_subscribers_can_already_read_the_changes_they_receive(store: Store) -> None:
    seen = []
    store.feed.follow(b"", lambda changes: seen.append((store.revision, store.get_nowait(b"k") is not None)))
    fill(store, PutRequest(key=b"k", value=b"v"))
    assert seen == [(2, True)]


@pytest.mark.parametrize("start", [b"a", b"a/\xff"])
def test_a_large_delete_tells_subscribers_to_read_everything_again(
    store: Store, told: list, start: bytes
) -> None:
    fill(store, *(PutRequest(key=b"a/\xff%05d" % i) for i in range(LARGE_DELETE_KEYS + 1)))
    told.clear()
    fill(store, DeleteRangeRequest(key=start, range_end=b"b"))
    assert told == [None]


def test_a_follower_that_has_ended_is_not_called(store: Store) -> None:
    found: list = []
    end = store.feed.follow(b"", found.append)
    end()
    fill(store, PutRequest(key=b"k"))
    assert found == []
