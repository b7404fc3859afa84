"""Sealing a segment and dropping it, with power cuts and on a nearly full disk."""

import itertools
import random

import pytest

from raft.core.types import HardState
from raft.storage.log_store import LogStore
from raft.storage.memory_disk import MemoryDisk
from raft.testing.world.disk import PowerCut, PowerCutDisk
from tests.support.raft.logs import (
    SMALL,
    UNKNOWN,
    compact,
    crashed,
    fill,
    image,
    make_append,
    make_entries,
    open_log,
    segment_names,
    write,
)


def write_history(log: LogStore, rng: random.Random) -> None:
    """Write entries, votes, truncations and snapshots, with seals in between. The end is not committed."""
    for term in range(1, rng.randrange(2, 9)):
        if rng.random() < 0.3:
            log.seal(log.last_index, rng.randint(0, log.last_index))
        if rng.random() < 0.2:
            log.reset(log.last_index + 2, term, UNKNOWN)
        committed = log.hard_state.commit_index
        entries = make_entries(rng.randint(committed, log.last_index) + 1, rng.randint(1, 5), term, 40)
        write(log, make_append(entries, HardState(term, rng.randint(1, 3), committed)))
        for _ in range(rng.randrange(5)):
            log.prepare_segment()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_power_cut_at_any_step_of_seal_and_compact_loses_nothing(seed):
    for step in itertools.count():
        rng, disk = random.Random(seed), MemoryDisk()
        power = PowerCutDisk(disk)
        log = open_log(power)
        write_history(log, rng)
        before = image(log)
        index = log.last_index - seed % 2
        sealed_state = before.hard_state._replace(commit_index=index)
        power.arm(step)
        try:
            log.seal(log.last_index, index)
            compact(log, index)
            is_done = True
        except PowerCut:
            is_done = False
        for crash_seed in (0, 2 * step + 1, 2 * step + 2):
            left = crashed(disk, crash_seed)
            again = open_log(left)
            assert not again.lost_batch
            assert again.hard_state == sealed_state or (not is_done and again.hard_state == before.hard_state)
            assert log.first_index <= again.first_index <= index + 1
            assert image(again).entries == before.entries[again.first_index - before.first_index :]
            write(again, make_append(make_entries(index + 1, 2, 99), HardState(99, 1, index)))
            assert image(open_log(crashed(left, 1))) == image(again)
        if is_done:
            assert index < log.last_index or again.first_index == index + 1
            return


@pytest.mark.parametrize(("last_index", "has_grown"), [(3, False), (20, True)])
def test_seal_takes_no_space_on_a_nearly_full_disk(disk, last_index, has_grown):
    log = open_log(disk)
    space_bytes, disk.space_bytes = disk.space_bytes, 0
    fill(log, last_index)
    (span,) = log.segments()
    assert (span.bytes > SMALL.segment_bytes) == has_grown
    log.seal(last_index, last_index)
    assert len(segment_names(disk)) == 1 and log.segments() == [span]
    disk.space_bytes = space_bytes
    log.seal(last_index, last_index)
    assert compact(log, last_index) == last_index + 1
