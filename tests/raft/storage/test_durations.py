"""Histograms of durations."""

from raft.storage import log_store
from raft.storage.durations import BOUNDS_S, Durations
from raft.storage.memory_disk import MemoryDisk
from tests.support.raft.logs import make_append, make_entries, open_log


def test_a_bound_belongs_to_what_is_below_it():
    durations = Durations()
    for duration_s in (0, BOUNDS_S[0], BOUNDS_S[0] * 1.01, BOUNDS_S[-1], BOUNDS_S[-1] * 2):
        durations.add(duration_s)
    assert durations.counts == [2, 1, *[0] * 11, 1, 1]
    assert durations.total_s == sum((0, BOUNDS_S[0], BOUNDS_S[0] * 1.01, BOUNDS_S[-1], BOUNDS_S[-1] * 2))


def test_only_what_is_always_slow_is_slow_lately():
    durations = Durations()
    for duration_s, recent_min_s in (
        (9, 0),
        (9, 0),
        (9, 0),
        (7, 7),
        (0.1, 0.1),
        (9, 0.1),
        (8, 0.1),
        (9, 0.1),
        (9, 8),
    ):
        durations.add(duration_s)
        assert durations.recent_min_s == recent_min_s


def test_the_log_notes_how_long_each_sync_took(monkeypatch):
    log = open_log(MemoryDisk())
    clock = iter((10.0, 10.003, 20.0, 29.0))
    monkeypatch.setattr(log_store, "perf_counter", lambda: next(clock))
    log.write([make_append(make_entries(1, 2)), make_append(make_entries(3, 4))])
    first_bytes = log.synced_bytes
    log.write([make_append(make_entries(5, 6))])
    assert [place for place, count in enumerate(log.syncs.counts) if count] == [2, len(BOUNDS_S)]
    assert round(log.syncs.total_s, 6) == 9.003
    assert 0 < first_bytes < log.synced_bytes
