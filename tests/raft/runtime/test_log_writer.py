"""What is written together, in which order it is reported, and what an error ends."""

from collections.abc import Sequence

from raft.core.errors import StorageError
from raft.core.ready import StorageAppend, StorageAppendDone
from raft.core.types import Entry, LogIndex, Membership, SnapshotMeta
from raft.runtime.log_writer import LogWriter
from raft.runtime.stats import NodeStats
from raft.runtime.worker import Done, Job


class HeldWorker:
    """Runs a job only when told to."""

    def __init__(self) -> None:
        self.jobs: list[tuple[Job, Done]] = []

    def submit(self, job: Job, done: Done) -> None:
        self.jobs.append((job, done))

    async def stop(self) -> None:
        assert not self.jobs

    def run_one(self) -> None:
        job, done = self.jobs.pop(0)
        try:
            result = job()
        except Exception as error:
            done(None, error)
        else:
            done(result, None)


class RecordingLog:
    def __init__(self) -> None:
        self.writes: list[list[int]] = []
        self.notes = self.preparations = 0
        self.size = 0
        """A byte an entry."""
        self.compactions: list[int] = []
        self.dropped = 0
        self.fails_with: Exception | None = None

    def write(self, appends: Sequence[StorageAppend]) -> None:
        self.writes.append([append.done.last_index for append in appends])
        if self.fails_with is not None:
            raise self.fails_with

    def record_high_water(self) -> None:
        self.notes += 1
        if self.fails_with is not None:
            raise self.fails_with

    def is_preparation_due(self) -> bool:
        return not self.preparations

    def prepare_segment(self) -> None:
        self.preparations += 1

    def compactable_index(self, flushed_index: LogIndex, log_bytes_max: int) -> LogIndex:
        return min(flushed_index, max(self.size - log_bytes_max, 0))

    def compact(self, index: LogIndex) -> LogIndex:
        self.compactions.append(index)
        return index + 1

    def discard_dropped(self) -> int:
        self.dropped = max(self.dropped - 1, 0)
        return self.dropped


def an_append(index: int) -> StorageAppend:
    return StorageAppend([Entry(index, 1, 0, b"")], None, True, (), StorageAppendDone(1, index, 1))


def make_writer(
    high_water_worker: HeldWorker | None = None,
) -> tuple[LogWriter, HeldWorker, RecordingLog, list[int], list[BaseException]]:
    worker, log = HeldWorker(), RecordingLog()
    told: list[int] = []
    failures: list[BaseException] = []
    writer = LogWriter(
        log,
        worker,
        high_water_worker or HeldWorker(),
        NodeStats(),
        lambda: 0.0,
        lambda batch: told.extend(append.done.last_index for append in batch),
        lambda: told.append(-1),
        failures.append,
    )
    return writer, worker, log, told, failures


def test_appends_that_arrive_during_a_write_are_the_next_write() -> None:
    writer, worker, log, told, _ = make_writer()
    for index in (1, 2, 3):
        writer.submit(an_append(index))
    assert len(worker.jobs) == 1 and not told
    worker.run_one()
    assert log.writes == [[1]] and told == [1]
    worker.run_one()
    assert log.writes == [[1], [2, 3]] and told == [1, 2, 3]
    assert not worker.jobs


def test_replies_without_entries_wait_for_earlier_appends() -> None:
    writer, worker, log, told, _ = make_writer()
    nothing = StorageAppend((), None, False, (), StorageAppendDone(1, 0, 0))
    assert writer.submit(nothing) and not worker.jobs, "done at once"
    assert not writer.submit(an_append(1))
    assert not writer.submit(nothing), "it may promise what is being written"
    worker.run_one()
    worker.run_one()
    assert told == [1, 0] and log.writes == [[1], [0]]
    assert len(writer.durations) == 1, "a write without a sync would hide a slow disk"


def test_after_a_failed_write_nothing_is_written_or_reported() -> None:
    writer, worker, log, told, failures = make_writer()
    log.fails_with = OSError(5, "Input/output error")
    writer.submit(an_append(1))
    writer.submit(an_append(2))
    worker.run_one()
    assert told == [] and isinstance(failures[0], StorageError)
    writer.submit(an_append(3))
    writer.record_high_water()
    assert not worker.jobs and log.writes == [[1]] and log.notes == 0


def a_snapshot(index: int) -> StorageAppend:
    meta = SnapshotMeta(index, 1, Membership(frozenset({1})))
    return StorageAppend((), None, True, (), StorageAppendDone(1, index, 1), meta)


def test_a_snapshot_and_later_appends_wait_for_the_state() -> None:
    """The log may begin after a snapshot only when the state itself is durable (known bug 19)."""
    writer, worker, log, told, _ = make_writer()
    writer.submit(an_append(1))
    assert not writer.submit(a_snapshot(10))
    nothing = StorageAppend((), None, False, (), StorageAppendDone(1, 11, 1))
    assert not writer.submit(nothing), "it must not overtake"
    worker.run_one()
    assert told == [1] and not worker.jobs
    writer.release()
    worker.run_one()
    assert log.writes == [[1], [10, 11]] and told == [1, 10, 11]
    writer.submit(an_append(12))
    worker.run_one()
    assert told == [1, 10, 11, 12]


def test_a_snapshot_that_is_released_during_a_write_is_in_the_next_one() -> None:
    writer, worker, log, told, _ = make_writer()
    writer.submit(an_append(1))
    writer.submit(a_snapshot(10))
    writer.release()
    worker.run_one()
    worker.run_one()
    assert log.writes == [[1], [10]] and told == [1, 10]


def test_a_compaction_is_told_in_the_order_of_the_writes_and_gives_its_space_back() -> None:
    writer, worker, log, told, _ = make_writer()
    log.size, log.dropped = 100, 3
    dropped_at_notes: list[list[int]] = []

    def note() -> None:
        dropped_at_notes.append(list(log.compactions))

    writer.submit(an_append(1))
    writer.maybe_compact([(50, 30), (60, 60)], note)
    writer.maybe_compact([(50, 30), (60, 60)], note)
    worker.run_one()
    writer.submit(an_append(2))
    worker.run_one()
    assert log.compactions == [50] and told == [1, -1], "up to what somebody waits for, and once"
    while worker.jobs:
        worker.run_one()
    assert told == [1, -1, 2] and log.dropped == 0
    writer.maybe_compact([(5, 30), (60, 60)], note)
    worker.run_one()
    assert log.compactions == [50, 40], "what is twice too large is not kept for anybody"
    writer.maybe_compact([(0, 30), (0, 60)], note)
    worker.run_one()
    assert log.compactions == [50, 40] and told.count(-1) == 2, "nothing is dropped, nothing is told"
    assert dropped_at_notes == [[], [50]], "before anything is dropped"


def test_the_high_water_is_noted_only_after_something_was_written() -> None:
    beside = HeldWorker()
    writer, worker, log, _, _ = make_writer(beside)
    writer.record_high_water()
    assert not worker.jobs and not beside.jobs
    writer.submit(an_append(1))
    worker.run_one()
    writer.record_high_water()
    writer.record_high_water()
    beside.run_one()
    worker.run_one()
    assert log.notes == log.preparations == 1 and not worker.jobs and not beside.jobs
    writer.submit(an_append(2))
    worker.run_one()
    writer.record_high_water()
    beside.run_one()
    assert log.notes == 2 and not worker.jobs, "the writer gets no job while no preparation is due"


def test_writes_do_not_wait_for_the_high_water_mark() -> None:
    beside = HeldWorker()
    writer, worker, log, told, failures = make_writer(beside)
    for index in (1, 2, 3):
        writer.submit(an_append(index))
        while worker.jobs:
            worker.run_one()
        writer.record_high_water()
    assert told == [1, 2, 3] and len(beside.jobs) == 1, "marks do not pile up behind a slow sync"
    beside.run_one()
    writer.record_high_water()
    log.fails_with = OSError(5, "Input/output error")
    beside.run_one()
    assert log.notes == 2, "the writes since the first mark began get another one"
    assert isinstance(failures[0], StorageError)
