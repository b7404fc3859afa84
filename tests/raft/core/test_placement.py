"""Who leads, by priority and speed: groups of cores, tick by tick."""

from dataclasses import replace

import pytest

from raft.core import placement
from raft.core.messages import AppendEntries, HeartbeatReply, TimeoutNow
from raft.core.placement import PRIORITY_LABEL, LeaderReason
from raft.core.ready import LogLatency
from tests.raft.core.helpers.group import Group
from tests.raft.core.helpers.node import ELECTION_TICKS, voters


def group_of(*priorities: int | str) -> Group:
    """Return a group that member 1 leads."""
    labels = tuple((i, ((PRIORITY_LABEL, str(each)),)) for i, each in enumerate(priorities, 1))
    size = len(priorities)
    group = Group(size, membership=replace(voters(*range(1, size + 1)), labels=labels))
    group.elect(1)
    return group


def leader_of(group: Group) -> int:
    return max((node.core.term, i) for i, node in group.nodes.items() if node.leads)[1]


def wait(group: Group, election_timeouts: float) -> int:
    """Let time pass, and return who leads then."""
    group.tick(int(election_timeouts * ELECTION_TICKS))
    return leader_of(group)


def set_delays(group: Group, *delays_ms: int) -> None:
    for node, delay_ms in zip(group.nodes.values(), delays_ms, strict=True):
        node.report(LogLatency(delay_ms))


def reasons(group: Group) -> set[LeaderReason]:
    return {node.core.leader_reason for i, node in group.nodes.items() if i not in group.cuts}


def test_leadership_goes_to_the_highest_priority_after_the_hold_time() -> None:
    group = group_of(1, 2, 3)
    assert wait(group, placement.HOLD - 1) == 1 and reasons(group) == {LeaderReason.START}
    assert wait(group, 2) == 3 and reasons(group) == {LeaderReason.PRIORITY}
    assert wait(group, 100) == 3 and group[3].core.term == 2


@pytest.mark.parametrize("priorities", [(1, 1, 1), (0, 0, 0), (2, 2, 1), (1, "high", 0)])
def test_without_a_higher_priority_the_leader_stays(priorities) -> None:
    assert wait(group_of(*priorities), 3 * placement.HOLD) == 1


def test_the_hold_time_begins_anew_after_an_outage() -> None:
    group = group_of(1, 1, 2)
    wait(group, placement.HOLD - 2)
    group.cut(3)
    assert wait(group, 2 * placement.HOLD) == 1
    group.heal()
    assert wait(group, placement.HOLD - 1) == 1
    assert wait(group, 2) == 3


def test_a_member_that_has_not_applied_its_log_gets_no_leadership() -> None:
    group = group_of(1, 1, 2)
    step = group[1].give
    group[1].give = lambda m: step(replace(m, applied_index=0) if isinstance(m, HeartbeatReply) else m)
    assert wait(group, 3 * placement.HOLD) == 1


def test_a_member_of_an_earlier_release_gets_leadership_by_its_priority() -> None:
    group = group_of(1, 1, 2)
    step = group[1].give
    silent = {"applied_index": 0, "delay_ms": 0}
    group[1].give = lambda m: step(replace(m, **silent) if isinstance(m, HeartbeatReply) else m)
    assert wait(group, placement.HOLD + 1) == 3


def test_priority_0_campaigns_last() -> None:
    group = group_of(1, 0, 1)  # the timeouts of this group grow with the ids
    wait(group, 1)
    group.cut(1)
    assert wait(group, 3) == 3 and group[3].core.term == 2 and reasons(group) == {LeaderReason.TIMEOUT}


def test_priority_0_is_elected_if_it_alone_has_the_log_and_then_hands_over() -> None:
    group = group_of(1, 0, 1)
    group[1].core.propose([b"committed"])
    group.run(lambda message: not (isinstance(message, AppendEntries) and message.to == 3))
    group.cut(1)
    assert wait(group, 5) == 3 and group[3].core.term == 3 and reasons(group) == {LeaderReason.PRIORITY}
    assert b"committed" in [entry.data for entry in group[3].applied]


@pytest.mark.slow
def test_priorities_wait_after_an_operator_has_moved_the_leader() -> None:
    group = group_of(2, 1, 1)
    group[1].raw.transfer_leadership(2)
    assert wait(group, placement.OPERATOR_HOLD - 1) == 2 and reasons(group) == {LeaderReason.REQUESTED}
    assert wait(group, 2) == 1


def test_a_leader_that_stops_chooses_by_priority() -> None:
    group = group_of(3, 1, 2, 0, 1)
    wait(group, 1)
    assert group[1].raw.transfer_leadership(reason=LeaderReason.STOPPING) == 3
    assert wait(group, 1) == 3 and reasons(group) == {LeaderReason.STOPPING}


def test_a_transfer_that_keeps_failing_is_tried_less_and_less_often() -> None:
    group, tried = group_of(1, 1, 2), []
    for tick in range(230 * ELECTION_TICKS):
        for node in group.nodes.values():
            node.give_tick()
        if group[1].core.transfer_target and (not tried or tick > (tried[-1] + 2) * ELECTION_TICKS):
            tried.append(tick // ELECTION_TICKS)
        group.run(lambda message: not isinstance(message, TimeoutNow))
    assert [round(each, -1) for each in tried] == [10, 40, 100, 220]


def test_a_slow_leader_hands_over_and_returns_only_when_it_is_fast_again() -> None:
    group = group_of(2, 1, 1)
    set_delays(group, 300, 2, 3)
    assert wait(group, placement.SLOW_AFTER - 1) == 1
    assert wait(group, 2) == 2 and reasons(group) == {LeaderReason.SLOW}
    assert group[1].core.placement.speed.is_slow  # without a break, or its clients would stay
    assert wait(group, 2 * placement.REPEATED_HOLD) == 2 and group[1].core.placement.speed.is_slow
    set_delays(group, 2, 2, 3)
    assert wait(group, placement.REPEATED_HOLD - 1) == 2 and not group[1].core.placement.speed.is_slow
    assert wait(group, 2) == 1


@pytest.mark.parametrize(
    "delays_ms",
    [(300, 300, 300), (300, 100, 100), (300, 1, 300), (40, 1, 1), (300, 1)],
    ids=["all are slow", "not much slower", "no fast majority", "fast enough", "two members"],
)
def test_a_leader_stays_unless_a_majority_is_much_faster(delays_ms) -> None:
    group = group_of(*[1] * len(delays_ms))
    set_delays(group, *delays_ms)
    assert wait(group, 10) == 1


@pytest.mark.slow
def test_a_load_that_slows_down_every_leader_does_not_make_leadership_flap() -> None:
    group = group_of(1, 1, 1)
    terms = []
    for _ in range(2):
        for _ in range(200):
            set_delays(group, *(300 if node.leads else 2 for node in group.nodes.values()))
            wait(group, 1)
        terms.append(group[1].core.term)
    assert terms[0] <= 8 and terms[1] - terms[0] <= 2


def test_a_reason_of_a_later_release_is_unknown() -> None:
    assert LeaderReason(200) is LeaderReason.UNKNOWN
    assert [reason for reason in LeaderReason if not reason.explanation] == [LeaderReason.UNKNOWN]
