"""A start of a damaged log finds a prefix of complete batches, or refuses. Nothing else may happen."""

import itertools
import random
from pathlib import Path

import pytest

from raft.core.entry_codec import encode_entries
from raft.core.errors import StorageError
from raft.core.types import Entry, EntryKind, HardState
from raft.storage.disk import OsDisk
from raft.storage.errors import CorruptLog, FormatTooNew, LostDurableData, MissingSegment, WrongSegment
from raft.storage.log_store import LogOptions, LogStore
from raft.storage.memory_disk import MemoryDisk
from raft.storage.record import (
    FORMAT_VERSION,
    Identity,
    RecordType,
    SegmentHeader,
    encode_record,
    encode_segment_header,
    identity_seed,
)
from raft.storage.segment import TORN_COPIES_MAX, segment_path
from tests.support.raft.logs import (
    DIRECTORY,
    IDENTITY,
    SMALL,
    Image,
    build_small_log,
    clone,
    crashed,
    image,
    make_append,
    make_entries,
    open_log,
    open_or_refuse,
    segment_names,
    write,
)

SEGMENTS = [f"{DIRECTORY}/{generation:016x}.segment" for generation in (1, 2, 3)]


@pytest.fixture(scope="module")
def small_log() -> tuple[MemoryDisk, list[Image], list[tuple[int, int, int]]]:
    return build_small_log()


@pytest.fixture
def log(disk) -> LogStore:
    """A log with one entry."""
    log = open_log(disk)
    write(log, make_append(make_entries(1, 1)))
    return log


def put(disk: MemoryDisk, path: str, offset: int, data: bytes) -> None:
    content = bytearray(disk.content(path))
    content[offset : offset + len(data)] = data
    disk.replace_content(path, bytes(content))


def check_prefix(log: LogStore, images: list[Image]) -> int:
    """Return how many batches the log holds, all of them exactly."""
    assert image(log) == images[log.last_batch]
    return log.last_batch


def test_an_undamaged_log_is_read_whole(small_log):
    disk, images, _ = small_log
    log = open_log(clone(disk))
    assert check_prefix(log, images) == 7
    assert log.report.torn_bytes == 0 and log.report.torn_copies == ()
    assert (log.last_index, len(log.segments())) == (13, 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_high_water_exact", [False, True])
@pytest.mark.parametrize("segment", [0, 1, 2])
def test_every_byte_flipped(small_log, segment, is_high_water_exact):
    """A flip in a batch that has a successor is found as corruption. One in the last batch looks like a torn
    write; then the high-water file decides. One in bytes that nobody wrote harms nothing (known bug 16)."""
    disk, images, places = small_log
    if is_high_water_exact:
        disk = clone(disk)
        log = open_log(disk)
        log.record_high_water()
    for offset in range(SMALL.segment_bytes):
        hit = [n for n, (g, start, end) in enumerate(places, 1) if g == segment + 1 and start <= offset < end]
        for xor in (0xFF, 1 << offset % 8):
            damaged = clone(disk)
            damaged.corrupt(SEGMENTS[segment], offset, xor)
            found = open_or_refuse(damaged)
            if not hit:
                assert isinstance(found, LogStore) and check_prefix(found, images) == 7
            elif hit[0] < 7:
                assert isinstance(found, CorruptLog | WrongSegment), (offset, xor, found)
                if isinstance(found, CorruptLog):
                    assert found.path == SEGMENTS[segment]
                    assert places[hit[0] - 1][1] <= found.offset <= offset
            elif is_high_water_exact:
                assert isinstance(found, LogStore) and check_prefix(found, images) == 6, (offset, xor)
                assert found.lost_batch == 7 and len(found.report.torn_copies) == 1
            else:
                assert isinstance(found, LogStore) and check_prefix(found, images) == 6
                assert len(found.report.torn_copies) == 1


@pytest.mark.slow
@pytest.mark.parametrize("segment", [0, 1, 2])
@pytest.mark.parametrize("is_zeroed", [False, True])
def test_cut_at_every_byte(small_log, segment, is_zeroed):
    """The file ends early, or is zeros from some byte on. What is left can be written on and read again."""
    disk, images, places = small_log
    whole = disk.content(SEGMENTS[segment])
    for size in range(len(whole)):
        damaged = clone(disk)
        damaged.replace_content(
            SEGMENTS[segment], whole[:size].ljust(len(whole), b"\0") if is_zeroed else whole[:size]
        )
        kept = sum(
            g < segment + 1 or (g == segment + 1 and damaged.content(SEGMENTS[segment])[:end] == whole[:end])
            for g, _, end in places
        )
        found = open_or_refuse(damaged)
        if segment == 0 and kept < 4:
            assert isinstance(found, CorruptLog)
            continue
        if segment == 1 and kept < 5:
            # Batch 5 began the segment, and the high-water file is exact for that.
            assert isinstance(found, CorruptLog) or (isinstance(found, LogStore) and found.lost_batch == 5)
            continue
        assert isinstance(found, LogStore)
        kept = 7 if segment == 0 else kept
        assert check_prefix(found, images) == kept
        before = image(found)
        more = make_append(make_entries(found.last_index + 1, 2, term=4), HardState(4, 0, 0))
        write(found, more)
        found.close()
        after = image(open_log(damaged))
        assert after == Image((*before.entries, *more.entries), HardState(4, 0, 0))


@pytest.mark.slow
def test_any_sectors_of_the_last_batch_lost(disk, small_log):
    """A power cut persists any pages of a write, the second without the first too. That is never
    corruption: without this rule one power cut stops a whole cluster."""
    options = LogOptions(segment_bytes=65536, record_bytes_target=1000)
    log = open_log(disk, options)
    write(log, make_append(make_entries(1, 2), HardState(1, 1, 0)))
    before = image(log)
    start = log._offset
    write(log, make_append(make_entries(3, 60, size=50)))
    after = image(log)
    end = log._offset
    content = disk.content(SEGMENTS[0])
    sectors = range(start // 512, (end - 1) // 512 + 1)
    assert 6 <= len(sectors) <= 12
    for lost in itertools.product((False, True), repeat=len(sectors)):
        damaged = clone(disk)
        torn = bytearray(content)
        for sector, is_lost in zip(sectors, lost, strict=True):
            if is_lost:
                low, high = max(start, sector * 512), min(end, (sector + 1) * 512)
                torn[low:high] = bytes(high - low)
        damaged.replace_content(SEGMENTS[0], bytes(torn))
        found = open_log(damaged, options)
        assert image(found) == (before if any(lost) else after)
        assert not any(damaged.content(SEGMENTS[0])[found._offset :])


def test_the_second_page_of_the_last_batch_without_the_first(disk):
    """The same for the first batch of a new segment, whose header is lost."""
    options = LogOptions(segment_bytes=16384, record_bytes_target=1000)
    log = open_log(disk, options)
    write(log, make_append(make_entries(1, 100, size=80), HardState(1, 1, 0)))
    before = image(log)
    mark = disk.content(f"{DIRECTORY}/high-water")
    write(log, make_append(make_entries(101, 80, size=80)))
    assert log._generation == 2 and log._offset > 8192
    disk.replace_content(SEGMENTS[1], bytes(4096) + disk.content(SEGMENTS[1])[4096:])
    disk.replace_content(f"{DIRECTORY}/high-water", mark)
    found = open_log(disk, options)
    assert image(found) == before
    assert found.report.torn_bytes > 0
    assert not any(disk.content(SEGMENTS[1]))
    assert not disk.has_unsynced(), "what was cut stays cut"
    write(found, make_append(make_entries(101, 80, size=80)))
    assert open_log(disk, options).last_index == 180


def test_a_torn_tail_is_kept_and_cut_for_good(small_log):
    disk, images, places = small_log
    damaged = clone(disk)
    start, end = places[6][1:]
    damaged.corrupt(SEGMENTS[1], start + 40, 1)
    torn = damaged.content(SEGMENTS[1])[start:end]
    report = open_log(damaged).report
    (copy,) = report.torn_copies
    assert copy == f"{SEGMENTS[1]}.torn-1"
    assert damaged.content(copy) == torn and report.torn_bytes == len(torn)
    damaged.crash(random.Random(0))
    again = open_log(damaged)
    assert again.report.torn_bytes == 0 and check_prefix(again, images) == 6
    assert damaged.content(copy) == torn


def test_torn_copies_are_limited(small_log):
    disk, _, _ = small_log
    damaged = clone(disk)
    for _ in range(TORN_COPIES_MAX + 3):
        put(damaged, SEGMENTS[1], open_log(damaged)._offset, b"\1")
    assert sum(".torn-" in name for name in damaged.listdir(DIRECTORY)) == TORN_COPIES_MAX


def test_two_whole_batches_swapped(disk, log):
    first = log._offset
    write(log, make_append(make_entries(2, 1)))
    second = log._offset
    write(log, make_append(make_entries(3, 1)))
    end = log._offset
    content = disk.content(SEGMENTS[0])
    swapped = content[:first] + content[second:end] + content[first:second] + content[end:]
    disk.replace_content(SEGMENTS[0], swapped)
    with pytest.raises(CorruptLog) as caught:
        open_log(disk)
    assert caught.value.offset == first


def test_a_batch_doubled_in_place_of_the_next(disk, log):
    """A write that went to the wrong place must not repeat entries."""
    first = log._offset
    write(log, make_append(make_entries(2, 1)))
    second = log._offset
    content = disk.content(SEGMENTS[0])
    disk.replace_content(
        SEGMENTS[0], content[:second] + content[first:second] + content[2 * second - first :]
    )
    log = open_log(disk)
    assert log.last_index == 2 and log.report.torn_bytes > 0


def test_a_record_that_follows_another_past(disk, log):
    """Right number, right generation, right checksum, and yet it was written after other entries: the
    chain shows it."""
    other = clone(disk)
    write(log, make_append(make_entries(2, 1)))
    past = open_log(other)
    write(past, make_append(make_entries(2, 1, term=2)))
    start = past._offset
    write(past, make_append(make_entries(3, 1, term=2)))
    put(disk, SEGMENTS[0], start, other.content(SEGMENTS[0])[start : past._offset])
    found = open_log(disk)
    assert image(found).entries == tuple(make_entries(1, 2))
    assert found.report.torn_bytes > 0


def test_a_number_left_out_is_a_batch_lost(disk, log):
    payload = encode_entries(make_entries(2, 1))
    frame, _ = encode_record(RecordType.ENTRIES, payload, 3, 1, log._chain, True, identity_seed(IDENTITY))
    put(disk, SEGMENTS[0], log._offset, frame + payload)
    with pytest.raises(CorruptLog, match="batch 2 should be here") as caught:
        open_log(disk)
    assert caught.value.offset == log._offset


def test_a_batch_does_not_go_on_in_the_next_segment(disk, log):
    """A batch is one write to one file. An incomplete one stays incomplete, whatever the next segment has."""
    seed = identity_seed(IDENTITY)
    payload = encode_entries(make_entries(2, 1))
    frame, chain = encode_record(RecordType.ENTRIES, payload, 2, 1, log._chain, False, seed)
    put(disk, SEGMENTS[0], log._offset, frame + payload)
    header = encode_segment_header(SegmentHeader(FORMAT_VERSION, IDENTITY, 2, 2, chain))
    frame, chain = encode_record(RecordType.SEGMENT_HEADER, header, 2, 2, chain, False, seed)
    payload = encode_entries(make_entries(3, 1))
    last, _ = encode_record(RecordType.ENTRIES, payload, 2, 2, chain, True, seed)
    disk.replace_content(SEGMENTS[1], frame + header + last + payload)
    found = open_log(disk)
    assert found.last_index == 1 and len(found.report.torn_copies) == 2


@pytest.mark.parametrize("missing", [0, 1])
def test_a_deleted_segment(small_log, missing):
    disk = clone(small_log[0])
    disk.remove(SEGMENTS[missing])
    found = open_or_refuse(disk)
    assert isinstance(found, MissingSegment) and found.path == SEGMENTS[missing]


def test_the_newest_segment_deleted(small_log):
    """Only the high-water file shows the loss. It is updated for each new segment."""
    disk = clone(small_log[0])
    disk.remove(SEGMENTS[2])
    disk.remove(SEGMENTS[1])
    found = open_or_refuse(disk)
    assert isinstance(found, LogStore) and found.lost_batch == 5


def test_all_segments_deleted(small_log):
    disk = clone(small_log[0])
    for path in SEGMENTS:
        disk.remove(path)
    assert isinstance(open_or_refuse(disk), LostDurableData)


def test_a_deleted_spare_is_no_loss(small_log):
    disk = clone(small_log[0])
    disk.remove(SEGMENTS[2])
    assert check_prefix(open_log(disk), small_log[1]) == 7


def test_segments_swapped_or_doubled(small_log):
    disk = small_log[0]
    one, two = disk.content(SEGMENTS[0]), disk.content(SEGMENTS[1])
    for contents in ((two, one), (one, one), (two, two)):
        damaged = clone(disk)
        for path, content in zip(SEGMENTS, contents, strict=False):
            damaged.replace_content(path, content)
        assert isinstance(open_or_refuse(damaged), WrongSegment)


def test_the_log_of_another_node(small_log):
    for field in ("cluster_id", "node_id", "incarnation"):
        disk = clone(small_log[0])
        with pytest.raises(WrongSegment, match="was written by node a1 of cluster c1"):
            open_log(disk, identity=IDENTITY._replace(**{field: 7}))


def test_a_newer_format(small_log):
    disk = clone(small_log[0])
    header = SegmentHeader(FORMAT_VERSION + 1, Identity(0, 0, 0), 1, 1, 0)
    payload = encode_segment_header(header) + b"and what a later version adds"
    frame, _ = encode_record(RecordType.SEGMENT_HEADER, payload, 1, 1, 0, False, 0)
    put(disk, SEGMENTS[0], 0, frame + payload)
    assert isinstance(open_or_refuse(disk), FormatTooNew)


def test_records_of_an_earlier_use_of_the_file_are_ignored(disk, log):
    """A file used again has whole records of its old generation after the new ones, chain and batch numbers
    and all. They neither continue the log nor count as a later batch."""
    seed = identity_seed(IDENTITY)
    content = bytearray(disk.content(SEGMENTS[0]))
    for generation, batch in ((0, 2), (7, 2), (0, 9)):
        payload = b""
        frame, _ = encode_record(RecordType.ENTRIES, payload, batch, generation, log._chain, True, seed)
        content[log._offset : log._offset + len(frame)] = frame
        disk.replace_content(SEGMENTS[0], bytes(content))
        assert open_log(disk).last_index == 1
    frame, _ = encode_record(RecordType.ENTRIES, b"", 9, 1, log._chain, True, seed)
    content[log._offset : log._offset + len(frame)] = frame
    disk.replace_content(SEGMENTS[0], bytes(content))
    with pytest.raises(CorruptLog):
        open_log(disk)


def test_a_record_type_of_the_future_is_refused(disk, log):
    frame, _ = encode_record(99, b"", 2, 1, log._chain, True, identity_seed(IDENTITY))
    put(disk, SEGMENTS[0], log._offset, frame)
    with pytest.raises(CorruptLog, match="record type 99"):
        open_log(disk)


def test_entries_with_a_gap_are_refused(disk, log):
    """The records and the chain are intact, so only a bug can have written them."""
    log._written.last_index = 5
    log.write([make_append(make_entries(6, 1))])
    with pytest.raises(CorruptLog, match="entry 6 does not follow 1"):
        open_log(disk)


def test_unfinished_segments_are_removed(small_log):
    disk = clone(small_log[0])
    disk.replace_content(f"{DIRECTORY}/0000000000000004.segment.new", b"half")
    open_log(disk)
    assert not any(name.endswith(".new") for name in disk.listdir(DIRECTORY))


def test_other_files_are_left_alone(small_log):
    disk = clone(small_log[0])
    disk.replace_content(f"{DIRECTORY}/notes.txt", b"mine")
    assert check_prefix(open_log(disk), small_log[1]) == 7
    assert disk.content(f"{DIRECTORY}/notes.txt") == b"mine"


def test_a_log_end_that_is_only_in_the_page_cache_is_made_durable(disk):
    """The process dies after a failed sync; the kernel shows its data and calls the pages clean. The next
    start must not trust it to be on the disk (Rebello et al.; known bug 15)."""
    log = open_log(disk)
    write(log, make_append(make_entries(1, 1), HardState(1, 1, 0)))
    disk.fail_next("sync", path=SEGMENTS[0])
    with pytest.raises(StorageError):
        log.write([make_append(make_entries(2, 3))])
    disk.crash_keep_all()
    assert open_log(disk).last_index == 4
    disk.crash(random.Random(2))
    assert open_log(disk).last_index == 4


def test_a_start_survives_a_crash_at_each_of_its_steps(small_log):
    """After errors and power cuts during the repair of a torn end, the next start completes it."""
    disk, images, places = small_log
    damaged = clone(disk)
    damaged.corrupt(SEGMENTS[1], places[6][1] + 40, 1)
    for step in itertools.count():
        attempt = clone(damaged)
        attempt.fail_next("any", skip=step)
        try:
            open_log(attempt)
        except StorageError:
            for seed in range(6):
                crashed = clone(attempt)
                crashed.crash(random.Random(seed))
                assert check_prefix(open_log(crashed), images) == 6
        else:
            break
    assert step > 8


def test_a_first_start_survives_a_crash_at_each_of_its_steps():
    for step in itertools.count():
        disk = MemoryDisk()
        disk.fail_next("any", skip=step)
        try:
            open_log(disk)
        except StorageError:
            for seed in range(8):
                left = crashed(disk, seed)
                log = open_log(left)
                assert log.last_index == 0 and log.hard_state == HardState()
                write(log, make_append(make_entries(1, 1)))
                left.crash(random.Random(seed))
                assert open_log(left).last_index == 1
        else:
            break
    assert step > 8


def test_recovery_reads_through_a_small_window(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Memory does not grow with the log: a window of a few bytes gives the same result."""
    monkeypatch.setattr("raft.storage.record.RecordReader.WINDOW_BYTES", 64)
    monkeypatch.setattr("raft.storage.record.RecordReader.__init__.__defaults__", (64,))
    disk, images, _ = build_small_log()
    assert check_prefix(open_log(disk), images) == 7
    real = open_log(OsDisk(), directory=str(tmp_path / "log"))
    write(real, make_append(make_entries(1, 50), HardState(1, 1, 0)))
    expected = image(real)
    real.close()
    assert image(open_log(OsDisk(), directory=str(tmp_path / "log"))) == expected


def test_segment_names_sort_as_numbers(small_log):
    assert segment_names(small_log[0]) == [path.rpartition("/")[2] for path in SEGMENTS]


def test_a_torn_write_with_a_foreign_segment_header_in_a_value_is_only_torn() -> None:
    """A client may store the beginning of another cluster's log segment as a value."""
    # The output of `head -c 4096 0000000000000001.segment` in a cluster that has written more.
    foreign = encode_segment_header(SegmentHeader(2, Identity(7, 8, 9), 1, 1000, 0))
    frame, _ = encode_record(RecordType.SEGMENT_HEADER, foreign, 1000, 1, 0, False, 0)

    disk = MemoryDisk()
    log = open_log(disk)
    write(log, make_append(make_entries(1, 3), HardState(1, 0xA1, 0)))
    start = log._offset
    write(log, make_append([Entry(4, 1, EntryKind.COMMAND, b"x" * 100 + frame + foreign)]))

    # The last write was never synced. Its first bytes did not reach the disk, but its later ones did.
    put(disk, segment_path(DIRECTORY, 1), start, bytes(40))

    found = open_log(disk)  # it was taken for a later batch, and the log for corrupt
    assert found.last_index == 3 and found.report.torn_bytes > 0
