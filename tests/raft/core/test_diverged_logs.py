"""Lost or older disks can lead to two histories. A member that notices this must stop."""

import pytest

from raft.core.errors import LogsDiverged
from raft.core.log import CHECKSUMS_MAX
from raft.core.messages import AppendEntries
from raft.core.ready import MessagesLost
from raft.core.types import Entry, EntryKind, HardState
from tests.raft.core.helpers.group import Group
from tests.raft.core.helpers.node import MemoryLog, Node, voters


def write(group: Group, leader: int, *payloads: bytes) -> None:
    for payload in payloads:
        group[leader].core.propose([payload])
        group.run()


def disk_rolled_back(node: Node, entries: list[Entry], hard_state: HardState) -> None:
    """Replace its disk by an older copy."""
    node.crash()
    node.disk.list, node.hard_state = list(entries), hard_state
    node.applied = node.applied[: hard_state.commit_index]
    node.restart()


def log_of(*entries: tuple[int, bytes]) -> MemoryLog:
    """Make a log of (term, data) pairs."""
    return MemoryLog([Entry(i, term, EntryKind.COMMAND, data) for i, (term, data) in enumerate(entries, 1)])


def pair(own: MemoryLog, others: MemoryLog, *, commit: int) -> Group:
    """Members 1 and 2 with these logs. The first `commit` entries of member 1 are committed."""
    group = Group(2)
    for node_id, disk in ((1, own), (2, others)):
        state = HardState(disk.list[-1].term, 0, commit if node_id == 1 else 0)
        group.nodes[node_id] = Node(node_id, voters(1, 2), disk, state)
    return group


def test_a_member_whose_committed_entries_were_replaced_stops():
    """Member 3 votes for 2 with an older copy of its disk: entries that 1 and 3 acknowledged are lost."""
    group = Group(3)
    group.elect(1)
    entries, hard_state = list(group[3].disk.list), group[3].hard_state
    group.cut(2)
    write(group, 1, b"a", b"b")
    disk_rolled_back(group[3], entries, hard_state)
    group.heal()
    group.cut(1)
    group.elect(2)
    write(group, 2, b"other", b"others", b"more")
    before = list(group[1].disk.list)
    group.heal()
    with pytest.raises(
        LogsDiverged, match="entry 2 of this member, 1, differs from that of member 2"
    ) as stopped:
        group.tick(5)
    assert (stopped.value.index, stopped.value.other) == (2, 2)
    assert group[1].disk.list == before


def test_different_commands_are_found_even_if_the_terms_are_equal():
    """A member that was rolled back uses terms again that it has forgotten."""
    own = log_of((1, b"a"), (2, b"told OK"), (2, b"x"))
    others = log_of((1, b"a"), (2, b"b"), (2, b"c"), (3, b"d"))
    with pytest.raises(LogsDiverged, match="entry 2 of this member"):
        pair(own, others, commit=3).elect(2)


def test_later_equal_entries_do_not_hide_a_difference():
    empty = [(term, b"") for term in range(3, 3 + CHECKSUMS_MAX - 1)]
    with pytest.raises(LogsDiverged, match="entry 1 of this member"):
        pair(log_of((2, b"a"), *empty), log_of((2, b"b"), *empty), commit=1).elect(2)


def test_uncommitted_entries_are_replaced_even_if_the_terms_are_equal():
    own = log_of((1, b"a"), (2, b"nobody knows"), (2, b"x"))
    others = log_of((1, b"a"), (2, b"b"), (2, b"c"), (2, b"d"))
    group = pair(own, others, commit=1)
    group.elect(2)
    assert group[1].disk.list == group[2].disk.list
    assert [entry.data for entry in group[1].applied[:-1]] == [b"a", b"b", b"c", b"d"]


def test_repeated_entries_are_compared_too():
    """The append has no checksums."""
    disk = log_of((1, b"a"), (1, b"x"), (1, b"y"))
    equal, other = Entry(1, 1, 0, b"a"), [Entry(2, 1, 0, b"b"), Entry(3, 1, 0, b"c")]
    node = Node(1, voters(1, 2, 3), disk, HardState(1, 0, 2))
    (answer,) = node.step(AppendEntries(2, 1, 2, 0, 0, (equal,), 1))
    assert not answer.rejected
    with pytest.raises(LogsDiverged, match="entry 2 of this member"):
        node.step(AppendEntries(2, 1, 2, 0, 0, (equal, *other), 1))
    node = Node(1, voters(1, 2, 3), disk, HardState(1, 0, 1))
    node.step(AppendEntries(2, 1, 2, 0, 0, (equal, *other), 1))
    assert node.disk.list == [equal, *other]


def test_large_entries_are_compared_by_fewer_checksums():
    log = pair(log_of((1, b"a")), log_of(*[(1, bytes(600_000))] * 9), commit=0)[2].core.log
    assert 1 <= len(log.checksums(9)) < 9 and len(log.checksums(1)) == 1 and log.checksums(0) == ()
    assert log.first_checksum_mismatch(9, log.checksums(9)) == 0


def test_an_older_copy_whose_entries_were_replaced_later_catches_up():
    """The copy was made when member 3 had two entries that nobody else took. Member 1 has replaced them
    since."""
    group = Group(3)
    group.elect(3)
    group.cut(3)
    write(group, 3, b"a", b"b")
    entries, hard_state = list(group[3].disk.list), group[3].hard_state
    group.elect(1)
    group.heal()
    write(group, 1, b"c")
    group.tick(3, only=[1])
    assert group[3].disk.list == group[1].disk.list and len(entries) == len(group[1].disk.list)
    disk_rolled_back(group[3], entries, hard_state)
    group[1].report(MessagesLost(3))
    group.tick(5, only=[1])
    assert group[3].disk.list == group[1].disk.list
