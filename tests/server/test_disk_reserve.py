"""A member reserves free space on a disk that other programs also fill."""

import os
from pathlib import Path

import pytest

from quorumlog_server.files import disk_reserve
from quorumlog_server.files.disk_reserve import DiskReserve

RESERVE = 9000
HELD = 3000


class Disk:
    """The disk of a data directory, with a given size."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self.free_bytes = 10 * RESERVE
        """The free space, not counting the file of the reserve."""
        for name in ("log", "state"):
            (path / name).mkdir()
        monkeypatch.setattr(disk_reserve, "free_bytes", lambda _: self.free_bytes - self.held())

    def held(self) -> int:
        file = self.path / disk_reserve.FILE_NAME
        return file.stat().st_size if file.exists() else 0


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(tmp_path, monkeypatch)


def held_after(disk: Disk, reserve: DiskReserve, free_bytes: int) -> int:
    """`free_bytes`: the free space in addition to the reserve."""
    disk.free_bytes = free_bytes + disk.held()
    assert reserve.free_bytes() == free_bytes
    reserve.adjust()
    return disk.held()


@pytest.mark.parametrize("free_bytes", [100 * RESERVE, 3 * RESERVE, RESERVE * 4 // 3, RESERVE])
def test_it_always_holds_what_a_start_needs(disk: Disk, free_bytes: int) -> None:
    """Another program may take the rest at any moment, also while the member is down."""
    reserve = DiskReserve(str(disk.path), RESERVE)
    reserve.open()
    assert held_after(disk, reserve, free_bytes) == HELD
    disk.free_bytes = disk.held()
    reserve.open()
    assert not disk.held() and reserve.free_bytes() == HELD


def test_it_is_given_back_while_the_member_needs_the_space_itself(disk: Disk) -> None:
    reserve = DiskReserve(str(disk.path), RESERVE)
    held_after(disk, reserve, RESERVE)
    assert held_after(disk, reserve, RESERVE // 4) == HELD
    assert held_after(disk, reserve, RESERVE // 4 - 1) == 0
    assert held_after(disk, reserve, RESERVE // 4 - 1 + HELD) == 0
    assert held_after(disk, reserve, RESERVE // 2 + HELD) == HELD
    assert held_after(disk, reserve, RESERVE // 2) == HELD


def test_a_second_state_is_taken_only_where_writes_go_on_beside_it(disk: Disk) -> None:
    reserve = DiskReserve(str(disk.path), RESERVE)
    disk.free_bytes = RESERVE * 5 // 4
    assert reserve.has_spare_space()
    disk.free_bytes -= 1
    assert not reserve.has_spare_space()


def test_a_shortage_is_remembered_for_a_while(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The program that has filled the disk may fail too, and remove its file."""
    reserve = DiskReserve(str(disk.path), RESERVE)
    held_after(disk, reserve, 9 * RESERVE)
    assert not reserve.was_short()
    held_after(disk, reserve, 0)
    held_after(disk, reserve, 9 * RESERVE)
    assert reserve.was_short()
    monkeypatch.setattr(disk_reserve, "SHORTAGE_WINDOW_S", 0.0)
    assert not reserve.was_short()


def test_a_reserve_of_nothing_holds_nothing(disk: Disk) -> None:
    reserve = DiskReserve(str(disk.path), 0)
    assert held_after(disk, reserve, 0) == 0 and reserve.has_spare_space()


def test_without_fallocate_the_file_is_written(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    monkeypatch.setattr(disk_reserve, "_WRITE_BYTES_MAX", HELD // 3 + 1)
    assert held_after(disk, DiskReserve(str(disk.path), RESERVE), 3 * RESERVE) == HELD
    assert (disk.path / disk_reserve.FILE_NAME).stat().st_blocks * 512 >= HELD, "it is not sparse"


MIB = 1 << 20
DEFAULT = 384 * MIB


def held_mib(disk: Disk, reserve: DiskReserve, merge_mib: int, free_bytes: int = 100 * DEFAULT) -> int:
    reserve.expect_merge(merge_mib * MIB)
    return held_after(disk, reserve, free_bytes) // MIB


@pytest.mark.slow
def test_it_grows_with_the_need_at_once_and_shrinks_when_writes_stop(disk: Disk) -> None:
    reserve = DiskReserve(str(disk.path), DEFAULT)
    held = [held_mib(disk, reserve, merge_mib) for merge_mib in (0, 30, 500, 20, 21, 21)]
    assert held == [8, 40, 128, 128, 128, 32]


@pytest.mark.slow
def test_it_has_its_full_size_long_before_the_disk_is_full(disk: Disk) -> None:
    reserve = DiskReserve(str(disk.path), DEFAULT)
    assert [held_mib(disk, reserve, 0, 4 * DEFAULT) for _ in range(3)] == [128] * 3


def test_a_small_ballast_suffices_for_the_next_start(disk: Disk) -> None:
    disk.free_bytes = held_mib(disk, DiskReserve(str(disk.path), DEFAULT), 30) * MIB
    reserve = DiskReserve(str(disk.path), DEFAULT)
    reserve.open()
    assert not disk.held() and reserve.has_space_for_start()
    disk.free_bytes -= 1
    assert not reserve.has_space_for_start()
