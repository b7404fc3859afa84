"""A leader's quiet time has none of the writes that were answered before its election."""

import pytest

from raft.core.ready import Role
from raft.runtime.quiet_time import QuietTime


class Member:
    """Follows at first. It has committed up to 5, and its clock shows 100 s."""

    def __init__(self, last_limit_s: float | None = None) -> None:
        self.now_s = 100.0
        self.role = Role.FOLLOWER
        self.commit_index = 5
        self.last_offer = None
        self.quiet = QuietTime(lambda: self.now_s, self, last_limit_s)

    def passes(
        self, seconds: float, *, appends: bool = False, commits: int = 0, has_advanced: bool = False
    ) -> None:
        self.now_s += seconds
        self.commit_index += commits
        if has_advanced:
            self.quiet.record_role(self.role)
        if appends and self.role is not Role.LEADER:
            self.quiet.record_append()

    def ticks(self) -> None:
        self.quiet.record_progress()

    def wins(self, seconds: float) -> float:
        """Be elected, with the first entry of the term, and return the quiet time."""
        self.role = Role.LEADER
        self.passes(seconds, appends=True, has_advanced=True)
        return self.quiet.before_election_s


def test_it_begins_with_the_last_entry_of_another_leader() -> None:
    member = Member()
    member.passes(3, appends=True)
    member.passes(1)
    assert member.wins(6) == 7


def test_it_begins_with_the_last_known_commit() -> None:
    member = Member()
    member.passes(3, appends=True)
    member.passes(1, commits=1)
    member.ticks()
    assert member.wins(6) == 6


def test_a_leader_notes_its_commits_with_the_next_tick() -> None:
    member = Member()
    member.wins(1)
    member.passes(1, commits=1)
    member.ticks()
    member.passes(3)
    member.ticks()
    member.role = Role.FOLLOWER
    member.passes(1, has_advanced=True)
    assert member.wins(10) == 14


def test_a_leader_that_steps_down_notes_its_latest_commits() -> None:
    member = Member()
    member.wins(1)
    member.passes(1, commits=1)
    member.role = Role.FOLLOWER
    member.passes(1, has_advanced=True)
    assert member.wins(10) == 10


def test_what_a_leader_appended_in_vain_was_answered_to_nobody() -> None:
    member = Member()
    member.wins(1)
    member.passes(1, commits=1)
    member.ticks()
    member.passes(1, appends=True)
    member.role = Role.FOLLOWER
    member.passes(1, has_advanced=True)
    assert member.wins(10) == 12


def test_it_stays_what_it_was_at_the_election() -> None:
    member = Member()
    assert member.wins(4) == 4
    member.passes(9, appends=True, commits=3)
    assert member.quiet.before_election_s == 4


@pytest.mark.parametrize(("found_s", "quiet_s"), [(None, 2), (40.0, 62), (100.2, 2)])
def test_it_begins_with_the_process_before(found_s: float | None, quiet_s: float) -> None:
    """Its limit may lie ahead, if the restart was quick."""
    assert Member(found_s).wins(2) == quiet_s
