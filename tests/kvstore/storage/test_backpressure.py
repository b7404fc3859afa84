"""Writers slow down evenly when storage lags. All times here are computed, and none is waited for."""

from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.storage import leveldb
from kvstore.storage.backpressure import DELAY_S_MAX, HALF_PRESSURE_BYTES_PER_S, Backpressure, flush_pressure
from kvstore.store import FLUSH_BYTES, MIB
from tests.support.kvstore.helpers import begin, fill


def test_a_flush_of_half_a_minute_slows_writers_and_never_stops_them():
    written_bytes, delays = 0, []
    backpressure = Backpressure(lambda: flush_pressure(FLUSH_BYTES + written_bytes, FLUSH_BYTES))
    while sum(delays) < 30:
        written_bytes += MIB // 16
        assert flush_pressure(FLUSH_BYTES + written_bytes, FLUSH_BYTES) < 1
        delays.append(sum(backpressure.delays(written_bytes)))
    assert delays[0] == 0 and max(delays) == pytest.approx(DELAY_S_MAX)


@pytest.mark.parametrize("group_bytes", [4096, MIB])
def test_the_rate_does_not_depend_on_the_size_of_groups(group_bytes):
    backpressure = Backpressure(lambda: 0.5)
    totals = range(0, HALF_PRESSURE_BYTES_PER_S + 1, group_bytes)
    assert sum(sum(backpressure.delays(total)) for total in totals) == pytest.approx(1, rel=0.01)


def test_unmerged_tables_delay_applying_until_they_are_merged(store, monkeypatch):
    monkeypatch.setattr(leveldb, "level0_tables", lambda _: 9)
    fill(store, PutRequest(key=b"a", value=bytes(MIB)))
    store.flush()
    work = begin(store, PutRequest(key=b"b"))
    assert next(work) > 0
    monkeypatch.undo()
    assert not any(work)


def test_a_flush_that_blocks_applying_reports_the_progress_of_merges(store, monkeypatch):
    def during_the_flush(database):
        assert store.blocking_flush_progress() is None
        store._budget.limit_bytes = 1024
        hung = store.blocking_flush_progress()
        assert hung is not None and store.blocking_flush_progress() == hung
        Path(database.slot, "999999.ldb").write_bytes(b"what a merge has written so far")
        assert store.blocking_flush_progress() not in (None, hung)

    fill(store, PutRequest(key=b"a", value=bytes(MIB)))
    with monkeypatch.context() as patch:
        patch.setattr(store, "_sync", during_the_flush)
        store.flush()
    assert store.blocking_flush_progress() is None
