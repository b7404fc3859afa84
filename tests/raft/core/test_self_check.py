"""The core checks its invariants before it hands out work. Here each of them is broken once."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from raft.core.acks.types import AckPolicy, AckRequirement, AckSettings, AckState, WaitPoint
from raft.core.errors import InvariantViolation
from raft.core.log import RaftLog
from raft.core.raft import Raft
from raft.core.types import MembershipChange
from tests.raft.core.helpers.group import Group
from tests.raft.core.helpers.node import MemoryLog, Node, terms_log, voters
from tests.raft.core.helpers.one_node import leader, member


def test_a_sound_core_passes() -> None:
    for node in (member(log=(1, 1, 2), commit=2), leader(log=(1, 1))):
        node.raw.ready()


def _fall_back(core: Raft) -> None:
    core.term -= 1


def _vote_again(core: Raft) -> None:
    core.voted_for = 3


def _commit_beyond(core: Raft) -> None:
    core.log.commit_index = core.last_index + 1


def _take_back(core: Raft) -> None:
    core.log.commit_index = core.log.applying_index = core.log.applied_index = 1


def _apply_uncommitted(core: Raft) -> None:
    core.log.applying_index = core.log.commit_index + 1


def _report_unapplied(core: Raft) -> None:
    core.log.applied_index = core.log.applying_index + 1


def _hand_over_nothing(core: Raft) -> None:
    core.log.next_write_index = core.last_index + 2


def _hand_over_twice(core: Raft) -> None:
    core.log.next_write_index = core.log.stable_index


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (_fall_back, "hard state regressed from"),
        (_vote_again, "hard state regressed from"),
        (_commit_beyond, "commit index 4"),
        (_take_back, "hard state regressed from"),
        (_apply_uncommitted, "applying 3"),
        (_report_unapplied, "applied 3"),
        (_hand_over_nothing, "to the writer below 5"),
        (_hand_over_twice, "durable through 3"),
    ],
)
def test_broken_invariants_of_a_follower(spoil: Callable[[Raft], None], said: str) -> None:
    node = member(log=(1, 1, 2), term=2, voted_for=2, commit=2)
    while node.has_ready:
        node.take_ready()
    spoil(node.core)
    with pytest.raises(InvariantViolation, match=said):
        node.take_ready()


def _match_beyond(core: Raft) -> None:
    assert core.leadership is not None
    core.leadership.progress[2].match_index = core.last_index + 1
    core.leadership.progress[2].next_index = core.last_index + 2


def _match_what_comes_next(core: Raft) -> None:
    assert core.leadership is not None
    core.leadership.progress[2].match_index = core.leadership.progress[2].next_index


def _forget_the_vote(core: Raft) -> None:
    core.voted_for = 0


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (_match_beyond, "member 2 has match index"),
        (_match_what_comes_next, "member 2 has match index"),
        (_forget_the_vote, "hard state regressed from|but voted for"),
    ],
)
def test_broken_invariants_of_a_leader(spoil: Callable[[Raft], None], said: str) -> None:
    node = leader(log=(1, 1))
    spoil(node.core)
    with pytest.raises(InvariantViolation, match=said):
        node.take_ready()


def _forget_the_watch(node: Node) -> None:
    node.tracker.watch = None


def _forget_the_limit(node: Node) -> None:
    node.core.limit_commits(None)


def _refuse_commands(node: Node) -> None:
    assert node.core.leadership is not None
    node.core.leadership.refuses_commands = True


def _degrade_nothing(node: Node) -> None:
    core = node.core
    ack = AckSettings(AckPolicy(), AckState.DEGRADED)
    newest = core.configurations.newest
    core.configurations.newest = newest._replace(membership=replace(newest.membership, ack=ack))


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (_forget_the_watch, "has no AckWatch"),
        (_forget_the_limit, "no commit limit is set"),
        (_refuse_commands, "commands are refused"),
        (_degrade_nothing, "is off, but its state is degraded"),
    ],
)
def test_broken_invariants_of_a_leader_with_an_ack_policy(spoil: Callable[[Node], None], said: str) -> None:
    group = Group(3)
    group.elect(1)
    group.change(1, MembershipChange(ack=AckPolicy(AckRequirement(1), WaitPoint.BEFORE_APPLY)))
    spoil(group[1])
    with pytest.raises(InvariantViolation, match=said):
        group[1].take_ready()


def test_the_log_must_not_be_cut_before_what_is_applied() -> None:
    disk = MemoryLog(terms_log(1, 1, 1))
    log = RaftLog(disk, commit_index=3, applied_index=0)
    disk.compact(2, voters(1))
    with pytest.raises(InvariantViolation, match="the log begins at 3, but entry 1 was not applied"):
        log.take_committed(1)
