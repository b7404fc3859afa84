"""The lists of a scan are bounded in bytes and in length, and no value is read that nobody needs."""

from contextlib import closing
from itertools import chain

import pytest

from kvstore.mvcc.keys import LATEST, LATEST_END
from kvstore.mvcc.scans import SLICE_RECORDS, drained, in_slices
from kvstore.pb.command_pb2 import FormatCommand
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from kvstore.slices import SLICE_BYTES
from tests.support.kvstore.helpers import fill

PAIRS = [
    *((b"a%04d" % number, b"") for number in range(1200)),
    *((b"b%04d" % number, bytes(SLICE_BYTES // 3)) for number in range(10)),
    *((b"c%04d" % number + bytes(SLICE_BYTES // 3), b"") for number in range(10)),
]


def bounded_records(scan):
    lists = [*scan]
    assert max(map(len, lists)) == SLICE_RECORDS
    assert max(sum(map(len, chain(*records[:-1]))) for records in lists) < SLICE_BYTES
    return [*chain(*lists)]


def test_lists_of_given_records():
    assert bounded_records(in_slices(PAIRS)) == PAIRS
    assert bounded_records(drained(emptied := [*PAIRS])) == PAIRS and not emptied


@pytest.mark.parametrize("has_files", [False, True])
@pytest.mark.parametrize("has_index", [False, True])
def test_lists_of_a_view(store, monkeypatch, has_files, has_index):
    monkeypatch.setattr("kvstore.mvcc.view.SLOW_STEP_S", 1000)
    fill(store, *[FormatCommand()] * has_files, *(PutRequest(key=key, value=value) for key, value in PAIRS))
    with closing(store._view()) as view:
        if not has_index:
            view.ignore_index()
        found = bounded_records(view.latest(LATEST, LATEST_END))
    assert [(record[1:], stored[32:]) for record, stored in found] == PAIRS


@pytest.mark.parametrize("is_partly_deleted", [False, True])
async def test_a_limit_and_the_end_of_a_range_spare_the_later_values(store, monkeypatch, is_partly_deleted):
    """One of them may be damaged."""
    monkeypatch.setattr("kvstore.mvcc.deletes.LARGE_DELETE_KEYS", 2)
    fill(store, FormatCommand(), *(PutRequest(key=b"k%02d" % n, value=bytes(2000)) for n in range(60)))
    if is_partly_deleted:
        fill(store, DeleteRangeRequest(key=b"k05", range_end=b"k15"))
        assert store._range_tombstones
    resolve, read = store._db.resolve_stub, []
    monkeypatch.setattr(store._db, "resolve_stub", lambda *item: read.append(item) or resolve(*item))
    await store.range(RangeRequest(key=b"k", range_end=b"l", limit=20))
    assert len(read) == 21
    store._database.known_keys = None
    await store.scan(b"k20", b"k40")
    assert len(read) == 41
