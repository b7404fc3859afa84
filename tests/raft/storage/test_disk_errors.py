"""Every call to the disk fails once: the store stops for good, and nothing acknowledged is lost."""

import itertools
import random

import pytest

from raft.core.errors import StorageError
from raft.core.types import HardState
from raft.storage.log_store import LogStore
from raft.storage.memory_disk import MemoryDisk
from tests.support.raft.logs import (
    Image,
    crashed,
    image,
    make_append,
    make_entries,
    open_log,
    without_commit,
    write,
)


def workload(log: LogStore, acknowledged: list[Image]) -> None:
    """Write votes, entries and an overwrite, note the high water, rotate and close. Append an image after
    each write."""

    def step(*appends):
        log.write(appends)
        for append in appends:
            log.publish(append)
        # Not read through the store, since that read could hit the fault.
        acknowledged.append(Image(apply(acknowledged[-1].entries, appends), log.hard_state))

    step(make_append(make_entries(1, 3), HardState(1, 0xA1, 0)))
    step(make_append(make_entries(4, 3, size=80)), make_append(make_entries(7, 2)))
    step(make_append(make_entries(8, 2, term=2), HardState(2, 0, 5)))
    log.record_high_water()
    log.prepare_segment()
    step(make_append(make_entries(10, 4, term=2, size=90)))
    log.record_high_water()
    log.prepare_segment()
    log.prepare_segment()
    step(make_append((), HardState(3, 0xB1, 9)))
    step(make_append(make_entries(14, 6, term=3, size=90)))
    step(make_append((), HardState(3, 0xB1, 12), must_sync=False))
    log.close()


def apply(entries, appends):
    for append in appends:
        if append.entries:
            entries = (*entries[: append.entries[0].index - 1], *append.entries)
    return entries


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("operation", ["any", "write", "sync"])
def test_each_call_fails_in_turn(operation):
    ends = []
    clean: list[Image] = [Image((), HardState())]
    workload(open_log(MemoryDisk()), clean)
    for step in itertools.count():
        disk = MemoryDisk()
        log = open_log(disk)
        acknowledged = [Image((), HardState())]
        disk.fail_next(operation, skip=step)
        try:
            workload(log, acknowledged)
        except StorageError as error:
            assert "What to do" in str(error) and error.applied == "unknown"
        else:
            break
        before = disk.operations
        for call in (lambda log=log: log.write([make_append()]), log.record_high_water, log.prepare_segment):
            with pytest.raises(StorageError):
                call()
        assert disk.operations == before, "a store that has failed does not touch the disk"
        # The outcome of the failed write is unknown: all of it, or nothing.
        allowed = [without_commit(value) for value in clean[len(acknowledged) - 1 : len(acknowledged) + 1]]
        for seed in range(5):
            left = crashed(disk, seed)
            found = without_commit(image(open_log(left)))
            assert found in allowed
            # Once a start has returned entries, no power cut may remove them.
            left.crash(random.Random(seed))
            assert without_commit(image(open_log(left))) == found
            ends.append(found == allowed[0])
    assert step > 10
    assert any(ends) and not all(ends), "both outcomes of a failed write were met"


def test_a_failed_sync_is_never_tried_again(disk):
    """The second fdatasync would succeed, and lie (known bug 15)."""
    log = open_log(disk)
    write(log, make_append(make_entries(1, 1)))
    disk.fail_next("sync")
    with pytest.raises(StorageError) as first:
        log.write([make_append(make_entries(2, 1))])
    for _ in range(3):
        with pytest.raises(StorageError) as again:
            log.write([make_append(make_entries(2, 1))])
        assert again.value is first.value
    log.close()
    disk.crash(random.Random(3))
    assert open_log(disk).last_index == 1
