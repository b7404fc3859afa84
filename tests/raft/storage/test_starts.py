"""A member recognizes by its starts that its data directory is an older copy."""

from copy import deepcopy

import pytest

from raft.storage.directory import DataDirectory, InitialMember
from raft.storage.errors import CorruptIdentity
from raft.storage.memory_disk import MemoryDisk
from raft.storage.starts import START_HISTORY_MAX, Starts

MEMBERS = {i: InitialMember(f"n{i}", (f"http://n{i}:2380",)) for i in (1, 2)}


def opened(disk: MemoryDisk) -> DataDirectory:
    return DataDirectory.open("/n", cluster_id=9, node_id=1, members=MEMBERS, disk=disk)


def started(disk: MemoryDisk, random_bits: int = 7) -> DataDirectory:
    directory = opened(disk)
    directory.begin_start(random_bits)
    return directory


def test_what_others_remember_is_known_after_any_number_of_starts(disk):
    starts = [started(disk, bits).starts.own for bits in (5, 5, 0, 2**32 - 1)]
    assert len(set(starts)) == 4 and starts == sorted(starts)
    directory = opened(disk)
    assert not any(directory.check_reported_start(start) for start in starts)
    assert not directory.starts.is_rolled_back


def test_an_older_copy_is_recognized_and_stays_so_until_it_has_caught_up(disk):
    started(disk, 1)
    copy = deepcopy(disk)
    forgotten = started(disk, 2).starts.own
    # The number is used again, so only the whole id proves it.
    directory = started(copy, 3)
    assert directory.starts.own >> 32 == forgotten >> 32
    assert directory.check_reported_start(forgotten) and not directory.check_reported_start(forgotten)
    assert started(copy).starts.is_rolled_back
    directory = started(copy)
    directory.record_recovered()
    assert not started(copy).starts.is_rolled_back


def test_who_was_away_while_it_caught_up_is_no_news_later(disk):
    started(disk, 1)
    copy = deepcopy(disk)
    forgotten = [started(disk, 2).starts.own for _ in range(5)]
    directory = started(copy, 3)
    assert directory.check_reported_start(forgotten[0])
    directory.record_recovered()
    assert not any(directory.check_reported_start(start) for start in forgotten)
    # A second loss is detected again.
    copy_again = deepcopy(copy)
    lost = started(copy, 4).starts.own
    assert started(copy_again, 5).check_reported_start(lost)


def test_a_member_notices_each_copy_that_has_stood_in_for_it(disk):
    started(disk, 1)
    copies = [deepcopy(disk), deepcopy(disk)]
    member = started(disk, 2)
    for bits, copy in enumerate(copies, 3):
        stand_in = started(copy, bits)
        assert stand_in.check_reported_start(member.starts.own)
        stand_in.record_recovered()
        member = started(disk, 2)
        assert member.check_reported_start(stand_in.starts.own)
        member.record_recovered()


def test_an_impossible_start_proves_nothing():
    assert not started(MemoryDisk()).check_reported_start(2**64 - 1)


@pytest.mark.slow
def test_the_file_stays_small(disk):
    disk.make_directory("/n")
    first, starts = 0, Starts.read(disk, "/n")
    for _ in range(START_HISTORY_MAX + 3):
        starts.begin(1)
        first = first or starts.own
    assert len(disk.content("/n/starts.json")) < 64 * START_HISTORY_MAX
    assert not starts.check_reported_start(first), "a start that was forgotten on purpose proves nothing"


def test_the_last_start_of_a_member_is_written_once(disk):
    directory = opened(disk)
    directory.remember_start(2, 55)
    writes = disk.operations
    directory.remember_start(2, 55)
    assert disk.operations == writes and opened(disk).starts.last_known_start(2) == 55


def test_a_copy_at_another_place_is_one_until_it_is_trusted(disk):
    disk.make_directory("/n")

    def begun(*place: int) -> Starts:
        starts = Starts.read(disk, "/n")
        starts.begin(1, place)
        return starts

    assert not begun(1, 2).is_copied and not begun(1, 2).is_copied
    # A restart before the end of the waiting time begins it again.
    assert begun(3, 2).is_copied
    copy = begun(3, 2)
    assert copy.is_copied
    copy.trust_copy()
    assert not begun(3, 2).is_copied and not begun().is_copied


def test_a_damaged_file_is_refused(disk):
    started(disk)
    disk.replace_content("/n/starts.json", b"{}")
    with pytest.raises(CorruptIdentity, match="starts"):
        opened(disk)
