"""Records of outcomes, how the voters decide on them, and how a vote is saved."""

from pathlib import Path

import pytest

from raft import Command, JsonMachine, Membership
from raft.json_machine.images import BACKUPS_MAX, Image, ImageFiles
from raft.replicas.encoding import encode_state
from raft.replicas.outcomes import FAILURES_PER_TRIM, LISTED_FAILURES_MAX, Match, Outcomes
from raft.replicas.votes import Electorate, Vote, count_votes, follow_decisions


def record(last_index: int, *failures: int, origin: int = 0) -> Outcomes:
    whole = Outcomes(origin, origin, origin).followed_by(failures, last_index)
    assert Outcomes.decode(whole.encode(), last_index) == whole
    return whole


def voters(count: int) -> Membership:
    return Membership(voters=frozenset(range(1, count + 1)), learners=frozenset({9}))


def test_the_first_difference_counts() -> None:
    one, other = record(9, 2, 5), record(9, 2, 6, 7)
    assert one.compare(other) == other.compare(one) == Match(4, 5)
    assert one.through(4).compare(other) == Match(4)
    assert one.after(4).compare(other) == Match(4, 5)
    assert one.compare(record(9, 5, origin=3)) == Match(9)


def test_old_failures_are_compared_by_their_number() -> None:
    many = range(10, 10 + LISTED_FAILURES_MAX + FAILURES_PER_TRIM)
    whole = record(many[-1], *many)
    assert len(whole.failures) == LISTED_FAILURES_MAX
    assert whole.compare(record(many[-6], *many[:-5])) == Match(many[-6])
    assert whole.compare(record(10, 10)) == Match(0), "nothing is known"
    assert whole.compare(record(many[-1], 1, *many)) == Match(0, whole.listed_after)


def test_a_record_is_continued_by_the_tail_of_another() -> None:
    assert record(4, 2).continued_by(record(9, 2, 6).after(3)) == record(9, 2, 6)
    assert record(4, 2).continued_by(tail := record(9, 2, 6, 8).after(7)) == tail


@pytest.mark.parametrize(
    ("size", "records", "decided_index"),
    [
        (1, {1: record(5, 3)}, 5),
        (3, {1: record(5)}, 0),
        (3, {1: record(5), 9: record(5)}, 0),
        (3, {1: record(5), 2: record(4)}, 4),
        (3, {1: record(5), 2: record(5, 3)}, 2),
        (3, {1: record(5, 3), 2: record(5)}, 2),
        (3, {1: record(5, 3), 2: record(5), 3: record(5, 3)}, 5),
        (2, {1: record(5), 2: record(5, 3)}, 2),
        (2, {1: record(5, 3), 2: record(5)}, 3),
        (4, {1: record(5, 3), 2: record(5, 3), 3: record(5)}, 3),
    ],
)
def test_a_success_needs_a_majority_and_a_failure_half(size: int, records: dict, decided_index: int) -> None:
    assert count_votes(Vote(records[1]), records, (), voters(size)).decided_index == decided_index


def test_only_saved_votes_count_and_older_members_assent() -> None:
    own = Vote(record(5))
    assert count_votes(own, {1: record(3), 2: record(5)}, (), voters(3)).decided_index == 3
    assert count_votes(own, {1: record(5)}, [2], voters(3)).decided_index == 5


def test_only_a_decision_overrules_a_vote() -> None:
    own, other = Vote(record(9), 2), record(7, 3)
    assert follow_decisions(own, {2: Vote(other, 2)}, voters(3)) == own
    assert follow_decisions(own, {2: Vote(other, 5)}, voters(3)) == Vote(record(5, 3), 5)
    assert follow_decisions(own, {2: Vote(other), 3: Vote(other)}, voters(3)) == Vote(other, 7)
    decided = Vote(record(9), 9)
    assert follow_decisions(decided, {2: Vote(other, 5)}, voters(3)) == decided


def test_new_voters_do_not_decide_again_what_the_former_ones_may_have_decided() -> None:
    electorate, own = Electorate(voters(3), change_ticks=10), Vote(record(9, 3), 2)
    electorate.update(voters(4), commit_index=5, decided_index=2, ticks=0)
    assert electorate.count(own, {3: own.outcomes, 4: own.outcomes}, ()).decided_index == 2
    assert electorate.count(own, {2: own.outcomes, 3: own.outcomes}, ()).decided_index == 5
    electorate.update(voters(2), commit_index=6, decided_index=2, ticks=1)
    assert electorate.count(own, {2: own.outcomes}, ()).decided_index == 2
    electorate.update(voters(2), commit_index=9, decided_index=2, ticks=11)
    assert electorate.count(own, {2: own.outcomes}, ()).decided_index == 3


def test_a_replay_is_not_saved_before_it_can_be_compared_with_the_vote(tmp_path: Path) -> None:
    many = range(2, 2 + LISTED_FAILURES_MAX + FAILURES_PER_TRIM)
    ImageFiles(str(tmp_path)).write_vote(Vote(record(many[-1], *many)), syncs=False)
    machine = JsonMachine(lambda state, command: state[0], [])
    machine.use_directory(str(tmp_path))
    machine.apply([Command(1, 1, b"[]")], 1)
    assert machine.flush() == 0


def test_a_vote_is_saved_and_a_stale_index_is_not_believed(tmp_path: Path) -> None:
    files, voted = ImageFiles(str(tmp_path)), tmp_path / "voted"
    assert files.read_vote(Outcomes()) == (Vote(), False)
    for vote in (Vote(record(4, 2), 1), Vote(record(9, 2), 4)):
        files.write_vote(vote, syncs=False)
        assert files.read_vote(Outcomes()) == (vote, True)
    stale = voted.read_bytes()
    files.write_vote(Vote(record(5, 2, 5), 5), syncs=False)
    for damaged in (stale, stale[:-1], bytes(len(stale))):
        voted.write_bytes(damaged)
        assert files.read_vote(Outcomes()) == (Vote(record(5, 2, 5)), True)


def test_the_number_of_states_that_are_set_aside_is_limited(tmp_path: Path) -> None:
    files = ImageFiles(str(tmp_path))
    for index in range(1, BACKUPS_MAX + 3):
        files.back_up(Image(record(index), encode_state([index])))
    assert len(list(tmp_path.iterdir())) == BACKUPS_MAX
