"""Preparing a segment: once it has its final name, it has all of its zeros."""

import random

import pytest

from raft.storage.disk import OsDisk
from raft.storage.memory_disk import MemoryDisk
from raft.storage.segment import (
    SegmentAllocator,
    list_segments,
    remove_leftovers,
    remove_spares,
    segment_path,
)


@pytest.fixture
def disk() -> MemoryDisk:
    disk = MemoryDisk()
    disk.make_directory("/log")
    disk.sync_directory("/")
    return disk


def test_a_segment_is_prepared_in_synced_pieces_under_a_temporary_name(disk):
    allocator = SegmentAllocator(disk, "/log", 7, 1000)
    for _ in range(3):
        assert not allocator.step(300) and not allocator.is_ready
        assert disk.listdir("/log") == ["0000000000000007.segment.new"]
        assert list_segments(disk, "/log") == []
    assert allocator.step(300) and allocator.is_ready
    assert list_segments(disk, "/log") == [7]
    assert allocator.step(300)
    assert not disk.has_unsynced()
    file = allocator.finish(300)
    assert file.read_at(2000, 0) == bytes(1000)


def test_an_allocated_segment_reads_as_zeros(tmp_path):
    allocator = SegmentAllocator(OsDisk(), str(tmp_path), 1, 100_000)
    allocator.step(300)
    file = allocator.finish(30_000, writes_zeros=False)
    assert file.read_at(200_000, 0) == bytes(100_000)
    file.close()


def test_no_single_write_fills_much_of_a_segment(disk, monkeypatch):
    """Later appends to what one write has filled would cost more, the larger that is."""
    file_type = type(disk.open("/log/any", create=True))
    write_at, sizes = file_type.write_at, []

    def record(self, data, offset):
        sizes.append(len(data))
        write_at(self, data, offset)

    monkeypatch.setattr(file_type, "write_at", record)
    file = SegmentAllocator(disk, "/log", 1, 1_000_000).finish(300_000)
    assert max(sizes) <= 64 * 1024 and sum(sizes) == 1_000_000
    assert file.read_at(2_000_000, 0) == bytes(1_000_000)


def test_a_power_cut_leaves_all_of_it_or_nothing(disk):
    for steps in range(6):
        for seed in range(20):
            allocator = SegmentAllocator(disk, "/log", 1, 1000)
            for _ in range(steps):
                allocator.step(300)
            disk.crash(random.Random(seed))
            found = list_segments(disk, "/log")
            assert found == ([1] if steps >= 4 else [])
            if found:
                assert disk.content(segment_path("/log", 1)) == bytes(1000)
                disk.remove(segment_path("/log", 1))
            remove_leftovers(disk, "/log")
            disk.sync_directory("/log")


def test_the_content_of_an_earlier_attempt_is_overwritten(disk):
    disk.replace_content("/log/0000000000000001.segment.new", b"\1" * 5000)
    SegmentAllocator(disk, "/log", 1, 1000).finish(300)
    assert disk.content(segment_path("/log", 1)) == bytes(1000)


def test_a_start_on_a_nearly_full_disk_gives_unused_segments_back(disk):
    for generation in (1, 2, 3, 4):
        SegmentAllocator(disk, "/log", generation, 1000).finish(300)
    disk.open(segment_path("/log", 2)).write_at(b"\1", 999)
    disk.space_bytes = 4000
    remove_spares(disk, "/log")
    assert list_segments(disk, "/log") == [1, 2, 3, 4]
    disk.space_bytes = 3999
    remove_spares(disk, "/log")
    assert list_segments(disk, "/log") == [1, 2]  # the second is not blank, damaged as its beginning may be
    disk.remove(segment_path("/log", 2))
    remove_spares(disk, "/log")
    assert list_segments(disk, "/log") == [1]


def test_a_start_gives_a_half_filled_segment_back_before_anything_needs_space(disk):
    SegmentAllocator(disk, "/log", 1, 1000).step(300)
    remove_spares(disk, "/log")
    assert not disk.listdir("/log")


def test_only_whole_names_are_segments(disk):
    for name in (
        "0000000000000002.segment",
        "000000000000000a.segment",
        "0000000000000001.segment.new",
        "0000000000000001.segment.torn-1",
        "000000000000000A.segment",
        "1.segment",
        "segment",
    ):
        disk.replace_content(f"/log/{name}", b"")
    assert list_segments(disk, "/log") == [2, 10]
