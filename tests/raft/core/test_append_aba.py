"""Append A-B-A (known bug 9): the log writer reports an entry that was replaced by another one, and then came
back.

Refusals wait for the disk, so a correct leader learns too late to resend the old entry for this race to
happen. The core does not rely on that: appends must be safe in any order that the protocol allows.
"""

from raft.core.messages import AppendEntriesReply
from tests.raft.core.helpers.one_node import append, member, the


def test_the_report_of_the_first_write_does_not_count_for_the_third() -> None:
    node = member(7, size=7)
    for message in (
        append(1, 7, 1, (0, 0), 1, 1),  # A: entry 2 of term 1
        append(4, 7, 2, (1, 1), 2),  # B: entry 2 of term 2
        append(3, 7, 3, (1, 1), 1, 3),  # A: entry 2 of term 1 again, and entry 3
    ):
        node.core.step(message)
        node.take_ready()
    assert node.core.log.matches(2, 1)

    node.sync()
    assert node.core.log.stable_index == 0, "the disk will hold entry 2 of term 2 next"
    node.sync()
    assert [entry.term for entry in node.disk.list] == [1, 2]
    assert node.core.log.stable_index == 0
    assert node.log_terms() == [1, 1, 3]

    assert the(AppendEntriesReply, list(node.sync())).match_index == 3
    assert node.core.log.stable_index == 3
    assert [entry.term for entry in node.disk.list] == [1, 1, 3]


def test_nothing_is_applied_while_the_disk_still_has_the_other_entry() -> None:
    """The leader of term 3 commits the entry that came back. It is applied only when the disk has it."""
    node = member(7, size=7)
    node.core.step(append(1, 7, 1, (0, 0), 1, 1))
    node.take_ready()
    node.core.step(append(4, 7, 2, (1, 1), 2))
    node.take_ready()
    node.core.step(append(3, 7, 3, (1, 1), 1, 3, commit=3))
    node.take_ready()
    node.sync()
    node.sync()
    assert not node.take_ready().apply
    node.sync()
    node.settle()
    assert [entry.term for entry in node.applied] == [1, 1, 3]


def test_writes_of_an_old_term_are_reported_again_in_the_new_one() -> None:
    """The report of the old term does not count, but the entry must not stay unstable for ever."""
    node = member()
    node.core.step(append(2, 1, 1, (0, 0), 1, 1))
    node.take_ready()
    node.core.step(append(3, 1, 2, (2, 1)))
    node.take_ready()
    node.sync()
    assert node.core.log.stable_index == 0
    node.sync()
    assert node.core.log.stable_index == 2


def test_a_report_about_a_replaced_entry_of_this_term_changes_nothing() -> None:
    node = member(term=1)
    node.core.step(append(2, 1, 2, (0, 0), 1, 1))
    node.take_ready()
    node.sync()
    node.core.step(append(3, 1, 3, (1, 1), 3, 3))
    node.take_ready()
    assert node.core.log.stable_index == 1
    node.sync()
    assert node.core.log.stable_index == 3
    assert [entry.term for entry in node.disk.list] == [1, 3, 3]
