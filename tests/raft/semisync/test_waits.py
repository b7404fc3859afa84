"""Waiting for the ack policy: each path through raft/semisync/waits.py, compared with a simple model."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.common.deadlines import Deadlines
from raft.core.acks.policy import AckView, judge
from raft.core.acks.types import (
    AckPolicy,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
)
from raft.core.messages import MemberAcks
from raft.core.types import NO_NODE, Membership, NodeId
from raft.runtime.state_machine import Command
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.semisync.verdict import Verdict, compute_thresholds
from raft.semisync.waits import AckWaits

LEADER, OWN, OTHER, LEARNER = 1, 2, 3, 4
MEMBERS = Membership(frozenset({LEADER, OWN, OTHER}), frozenset({LEARNER}))

TWO = AckRequirement(replicas=2)
NO_WISH = AckRequest()


def policy(requirement: AckRequirement = TWO, **changes: Any) -> AckPolicy:
    return AckPolicy(requirement, wait_timeout_ms=3000, **changes)


def member(node_id: NodeId, persisted: int, applied: int = 0, *, is_heard: bool = True) -> MemberAcks:
    return MemberAcks(node_id, persisted, applied, is_heard)


def view(term: int, has: Mapping[NodeId, int], *, unheard: frozenset[NodeId] = frozenset()) -> AckView:
    members = {i: member(i, index, is_heard=i not in unheard) for i, index in has.items()}
    return AckView(term, LEADER, MEMBERS, members)


class Table:
    """Waits at a follower, in term 3."""

    def __init__(self, ack: AckPolicy | None = None, state: AckState = AckState.SYNC) -> None:
        self.now_s = 10.0
        self.deadlines: Deadlines[int] = Deadlines(0.1, self.now_s)
        self.wanted: list[bool] = []
        self.waits = AckWaits(
            own_id=OWN,
            clock=lambda: self.now_s,
            deadlines=self.deadlines,
            want=self.wanted.append,
            want_ticks=1000,
        )
        self.sequence = 0
        self.applied_index = self.policy_begin_index = 0
        self.due_s = 1e9
        self.waits.term_began(3)
        if ack is not None:
            self.settle(ack, state)

    def settle(self, ack: AckPolicy, state: AckState = AckState.SYNC) -> None:
        self.waits.policy_committed(AckSettings(ack, state), self.policy_begin_index)
        self.judge()

    def apply(self, index: int, term: int = 3, request: AckRequest | None = NO_WISH) -> asyncio.Future[Any]:
        """Apply a command of this node, and judge as at the end of a turn."""
        self.sequence += 1
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        command = Command(index, term, b"")
        self.waits.begin(self.sequence, future, command, f"result {index}", request, 10, self.due_s)
        self.applied_index = max(self.applied_index, index)
        self.waits.record_applied(self.applied_index)
        self.judge()
        return future

    def hear(self, has: Mapping[NodeId, int], term: int = 3, **more: Any) -> None:
        self.waits.progress_reported(view(term, has, **more))
        self.judge()

    def judge(self) -> None:
        if self.waits.needs_evaluation:
            self.waits.evaluate()

    def pass_ms(self, ms: float) -> None:
        self.now_s += ms / 1000
        self.waits.tick(self.now_s)


def met(future: asyncio.Future[Any]) -> AckedResult:
    result = future.result()
    assert isinstance(result, AckedResult)
    return result


def unmet(future: asyncio.Future[Any]) -> PolicyUnmet:
    error = future.exception()
    assert isinstance(error, PolicyUnmet) and error.applied == "yes" and not error.retryable
    return error


# Without a policy -----------------------------------------------------------------------------------


async def test_whether_learners_count_holds_without_a_policy_too() -> None:
    """`ack set --off` keeps the other settings. The server checks requests by the same rule."""
    t = Table(AckPolicy(AckRequirement(counts_learners=True)))
    t.hear({LEADER: 9, OWN: 9, OTHER: 9, LEARNER: 9})
    assert met(t.apply(5, request=AckRequest(replicas=3))).acked == 3


async def test_without_policy_and_request_nothing_waits() -> None:
    t = Table()
    assert met(t.apply(5)) == AckedResult("result 5", 5, 3, True, 0, 0, None)
    t.hear({LEADER: 9, OWN: 6, OTHER: 5})
    assert met(t.apply(6)).acked == 1
    assert t.waits.counters.tx_waits == t.waits.counters.yes_tx == 0 and t.wanted == []


async def test_a_callers_own_request_waits_without_a_policy() -> None:
    t = Table()
    request = AckRequest(replicas=2)
    t.waits.request_began(request)
    assert t.wanted == [False], "the leader is asked at once"
    future = t.apply(5, request=request)
    t.waits.request_ended(request)
    t.waits.request_reports()
    assert t.wanted == [False, False] and not future.done()
    t.hear({LEADER: 9, OWN: 9, OTHER: 4})
    assert not future.done() and t.waits.count == 1 and t.waits.bytes == 10
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    assert met(future) == AckedResult("result 5", 5, 3, True, 2, 2, None)
    t.waits.request_reports()
    assert t.wanted == [False, False] and t.waits.count == t.waits.bytes == 0


async def test_a_callers_own_request_ends_at_its_own_timeout() -> None:
    t = Table()
    t.hear({LEADER: 9, OWN: 9})
    early = t.apply(5, request=AckRequest(replicas=2, timeout_ms=500))
    late = t.apply(6, request=AckRequest(replicas=2, timeout_ms=9000))
    as_policy = t.apply(7, request=AckRequest(replicas=2))
    t.pass_ms(700)
    error = unmet(early)
    assert (error.result, error.index, error.acked, error.needed, error.is_known) == (
        "result 5",
        5,
        1,
        2,
        True,
    )
    assert not late.done() and not as_policy.done()
    t.pass_ms(2500)
    assert unmet(as_policy).acked == 1 and not late.done()
    t.hear({LEADER: 9, OWN: 9, OTHER: 7})
    assert met(late).acked == 2


async def test_applications_are_asked_for_and_the_own_one_counts_at_once() -> None:
    t = Table()
    request = AckRequest(replicas=1, stage=AckStage.APPLIED)
    t.waits.request_began(request)
    assert t.wanted == [True]
    t.hear({LEADER: 9, OWN: 4, OTHER: 9})
    future = t.apply(5, request=request)
    assert not future.done(), "applied here, and not known to be durable here"
    t.hear({LEADER: 9, OWN: 5, OTHER: 9})
    assert met(future).acked == 1


# Under a policy ---------------------------------------------------------------------------------------


async def test_a_plain_proposal_waits_as_well_and_gets_its_bare_result() -> None:
    t = Table(policy())
    plain, asked = t.apply(5, request=None), t.apply(6)
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    assert plain.result() == "result 5" and not asked.done()
    t.hear({LEADER: 9, OWN: 9, OTHER: 6})
    assert met(asked) == AckedResult("result 6", 6, 3, True, 2, 2, AckState.SYNC)
    counters = t.waits.counters
    assert (counters.yes_tx, counters.tx_waits, counters.net_waits, sum(counters.wait_histogram)) == (
        2,
        2,
        2,
        2,
    )


async def test_fail_says_committed_and_unmet_when_its_time_is_up() -> None:
    """A1."""
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    first, second = t.apply(5), t.apply(6, request=None)
    t.pass_ms(2900)
    assert not first.done()
    t.pass_ms(300)
    for future, index in ((first, 5), (second, 6)):
        error = unmet(future)
        assert (error.index, error.acked, error.needed, error.state) == (index, 1, 2, AckState.SYNC)
        assert error.is_known and "acked 1 of 2" in str(error)
    counters = t.waits.counters
    assert (counters.policy_failed_tx, counters.no_tx, counters.yes_tx, counters.wait_timeouts) == (
        2,
        2,
        0,
        2,
    )


async def test_the_error_names_missing_labels() -> None:
    rules = (LabelRule("zone", "b", 1), LabelRule("zone", "", 1))
    t = Table(policy(AckRequirement(1, rules)))
    t.hear({LEADER: 9, OWN: 9})
    write = t.apply(5)
    t.pass_ms(3100)
    assert str(unmet(write)) == "committed, ack policy unmet (acked 1 of 1, not zone=b:1 nor zone:1, entry 5)"


async def test_degrading_waits_for_the_leaders_entry() -> None:
    """A2, and A3: a leader that cannot commit the entry never answers."""
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5)
    t.pass_ms(4000)
    assert not future.done()
    t.settle(t.waits.settings.policy, AckState.DEGRADED)
    assert met(future) == AckedResult("result 5", 5, 3, False, 1, 2, AckState.DEGRADED)
    at_once = t.apply(6, request=None)
    assert at_once.result() == "result 6"
    t.hear({LEADER: 9, OWN: 9, OTHER: 9})
    assert met(t.apply(7)).is_met, "met all the same"
    assert t.waits.counters.no_tx == 2 and t.waits.counters.policy_failed_tx == 0


async def test_while_recovering_a_write_waits_and_ends_without_error() -> None:
    t = Table(policy(on_timeout=OnTimeout.DEGRADE), AckState.RECOVERING)
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    assert met(t.apply(5)) == AckedResult("result 5", 5, 3, True, 2, 2, AckState.RECOVERING)
    future = t.apply(6)
    assert not future.done()
    t.pass_ms(3200)
    assert met(future).is_met is False


async def test_a_write_that_was_late_ends_even_after_two_changes_of_the_state() -> None:
    """A member that lags sees DEGRADED and RECOVERING in one turn."""
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    late, early = t.apply(5), None
    t.pass_ms(3200)
    early = t.apply(6)
    t.settle(t.waits.settings.policy, AckState.RECOVERING)
    assert met(late).is_met is False and not early.done()


async def test_before_apply_and_fail_is_unmet_at_once_while_degraded() -> None:
    t = Table(policy(on_timeout=OnTimeout.FAIL), AckState.DEGRADED)
    t.hear({LEADER: 9, OWN: 9})
    assert unmet(t.apply(5)).state is AckState.DEGRADED


async def test_a_callers_own_stage_is_never_lifted() -> None:
    t = Table(policy(on_timeout=OnTimeout.DEGRADE), AckState.DEGRADED)
    t.hear({LEADER: 9, OWN: 9, OTHER: 9})
    future = t.apply(5, request=AckRequest(stage=AckStage.APPLIED))
    assert not future.done()
    t.pass_ms(3200)
    assert unmet(future).acked == 1, "the own one"


async def test_no_write_waits_for_an_entry_that_the_leader_will_not_append() -> None:
    """What the cluster asks for is met. Only together with this write's own request it is not."""
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9, OTHER: 9})
    stage, both = AckRequest(stage=AckStage.APPLIED), AckRequest(replicas=1, stage=AckStage.APPLIED)
    futures = [t.apply(5, request=stage), t.apply(6, request=both)]
    t.pass_ms(3200)
    for future in futures:
        assert unmet(future).needed == 2


async def test_writes_older_than_the_policy_do_not_wait_for_it() -> None:
    """The write is applied after the news of the policy. The leader does not watch older writes either."""
    t = Table()
    t.hear({LEADER: 9, OWN: 9})
    t.policy_begin_index = 6
    t.settle(policy(on_timeout=OnTimeout.DEGRADE))
    assert met(t.apply(5)).state is None
    assert t.apply(5, request=None).result() == "result 5"
    own = t.apply(5, request=AckRequest(replicas=2))
    waits = t.apply(7)
    assert not own.done() and not waits.done()
    t.pass_ms(3200)
    assert unmet(own).acked == 1 and not waits.done()
    # Another policy after it changes nothing for those who wait already.
    t.policy_begin_index = 9
    t.settle(policy(AckRequirement(1)))
    assert met(waits).is_met and not t.apply(8, request=AckRequest(replicas=2)).done()


async def test_an_own_request_older_than_the_policy_waits_only_for_itself() -> None:
    t = Table()
    t.hear({LEADER: 9, OWN: 4})
    own = t.apply(5, request=AckRequest(replicas=1))
    t.policy_begin_index = 6
    t.settle(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    assert met(own).acked == 1


async def test_a_callers_own_request_is_never_lifted() -> None:
    t = Table(policy(on_timeout=OnTimeout.DEGRADE), AckState.DEGRADED)
    t.hear({LEADER: 9, OWN: 5})
    one, two = t.apply(5, request=AckRequest(replicas=1)), t.apply(6, request=AckRequest(replicas=1))
    assert met(one).is_met is False and met(one).acked == 1, "its own is there, the cluster's is not"
    assert not two.done()
    t.pass_ms(3200)
    assert unmet(two).acked == 0


async def test_a_callers_own_timeout_ends_in_an_error() -> None:
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5, request=AckRequest(timeout_ms=200))
    t.pass_ms(400)
    assert unmet(future).is_known


async def test_a_shorter_timeout_ends_behind_a_longer_one() -> None:
    """DEGRADED and RECOVERING come in one turn. Every write whose time is over is lifted, wherever it
    stands."""
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    t.settle(replace(t.waits.settings.policy, wait_timeout_ms=60_000))
    first = t.apply(5)
    short = replace(t.waits.settings.policy, wait_timeout_ms=500)
    t.settle(short)
    second = t.apply(6)
    t.pass_ms(700)
    third = t.apply(7)
    t.settle(short, AckState.RECOVERING)
    assert met(first).is_met is False and met(second).is_met is False and not third.done()


async def test_a_new_timeout_holds_for_waiting_writes_too() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    slow, own = t.apply(5), t.apply(6, request=AckRequest(timeout_ms=2000))
    t.settle(replace(policy(), wait_timeout_ms=500))
    t.pass_ms(700)
    assert unmet(slow).is_known and not own.done()
    t.settle(replace(policy(), wait_timeout_ms=1000))
    late = t.apply(7)
    t.settle(replace(policy(), wait_timeout_ms=5000))
    t.pass_ms(1600)
    assert unmet(own).is_known and not late.done()
    t.pass_ms(4000)
    assert unmet(late).is_known
    assert t.waits.counters.wait_timeouts == 3


async def test_ended_writes_leave_nothing_behind() -> None:
    """Not even those with a long timeout, since the deadline of the proposal comes sooner."""
    day_ms = 86_400_000
    t = Table(AckPolicy(TWO, wait_timeout_ms=day_ms))
    t.due_s = t.now_s + 7.0
    t.hear({LEADER: 9, OWN: 9})
    futures = [t.apply(index, request=AckRequest(timeout_ms=day_ms - index)) for index in range(1, 6)]
    futures += [t.apply(index) for index in range(6, 10)]
    assert len(t.waits._groups) == 2, "not one for each timeout"
    t.hear({LEADER: 9, OWN: 9, OTHER: 9})
    assert all(met(future).is_met for future in futures)
    assert not t.deadlines._slots and not t.waits._groups and not t.waits._overdue


@pytest.mark.parametrize("on_timeout", OnTimeout)
async def test_a_policy_need_not_wait_for_silent_members(on_timeout: OnTimeout) -> None:
    t = Table(policy(on_timeout=on_timeout, wait_no_replica=False))
    t.hear({LEADER: 9, OWN: 9, OTHER: 5}, unheard=frozenset({OTHER}))
    assert met(t.apply(5)).is_met, "who is silent now has it"
    future = t.apply(6)
    if on_timeout is OnTimeout.FAIL:
        assert unmet(future).acked == 1
    else:
        assert not future.done(), "the leader says so by an entry"
        t.settle(t.waits.settings.policy, AckState.DEGRADED)
        assert met(future).is_met is False
    t.settle(policy(on_timeout=on_timeout, wait_no_replica=False))
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    waits = t.apply(7)
    assert not waits.done()
    t.hear({LEADER: 9, OWN: 9, OTHER: 5}, unheard=frozenset({OTHER}))
    assert waits.done() is (on_timeout is OnTimeout.FAIL)
    t.waits.fail_all()
    waits.exception()


async def test_hopeless_writes_end_before_earlier_ones_that_have_hope() -> None:
    """The silent member has the first write, so the members that are heard from can still complete that
    one."""
    t = Table(policy(wait_no_replica=False))
    t.hear({LEADER: 9, OWN: 4, OTHER: 5}, unheard=frozenset({OTHER}))
    first, second, third = (t.apply(index) for index in (5, 6, 7))
    assert not first.done() and unmet(second).acked == unmet(third).acked == 0
    t.hear({LEADER: 9, OWN: 5, OTHER: 5}, unheard=frozenset({OTHER}))
    assert met(first).acked == 2


async def test_learners_count_if_asked_for() -> None:
    t = Table(policy(AckRequirement(replicas=2)))
    t.hear({LEADER: 9, OWN: 9, OTHER: 1, LEARNER: 9})
    future = t.apply(5)
    assert not future.done()
    t.settle(policy(AckRequirement(replicas=2, counts_learners=True)))
    assert met(future).acked == 2


async def test_a_stage_alone_strengthens_the_policy_and_is_nothing_without_one() -> None:
    t = Table()
    request = AckRequest(stage=AckStage.APPLIED)
    assert met(t.apply(4, request=request)).is_met
    t = Table(policy(AckRequirement(replicas=1)))
    has = {LEADER: member(LEADER, 9, 9), OWN: member(OWN, 4, 4), OTHER: member(OTHER, 9, 4)}
    t.waits.progress_reported(AckView(3, LEADER, MEMBERS, has))
    persisted, applied = t.apply(5), t.apply(6, request=request)
    assert met(persisted).is_met and not applied.done()
    t.waits.progress_reported(AckView(3, LEADER, MEMBERS, {**has, OTHER: member(OTHER, 9, 6)}))
    t.judge()
    assert met(applied).acked == 1


# Leaders come and go --------------------------------------------------------------------------------


async def test_the_next_leader_can_confirm_a_write() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5)
    t.waits.term_began(4)
    t.hear({LEADER: 9, OWN: 9, OTHER: 4}, term=4)
    assert not future.done()
    t.hear({LEADER: 9, OWN: 9, OTHER: 9}, term=4)
    assert met(future).is_met


async def test_a_timeout_after_a_change_of_leader_leaves_the_acks_unknown() -> None:
    """A5."""
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5)
    t.waits.term_began(4)
    t.pass_ms(3200)
    error = unmet(future)
    assert not error.is_known and "unknown" in str(error) and error.result == "result 5"


async def test_a_write_that_needs_only_a_majority_needs_no_leaders_word() -> None:
    """The cluster is degraded and the leader changes. A majority has the write, and no more is promised
    then."""
    t = Table(policy(on_timeout=OnTimeout.DEGRADE), AckState.DEGRADED)
    t.hear({LEADER: 9, OWN: 9})
    t.waits.term_began(4)
    assert met(t.apply(5)).is_met is False
    assert not t.apply(5, request=AckRequest(replicas=1)).done()


async def test_reports_of_another_term_are_ignored() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9, OTHER: 9}, term=2)
    future = t.apply(5)
    assert not future.done()
    t.pass_ms(3200)
    assert unmet(future).acked == 0


async def test_a_leader_out_of_contact_does_not_acknowledge_its_own_entries() -> None:
    """Between a crash of the leader and the next election the view names no leader, and the old leader's copy
    would count as another member's."""
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9, OTHER: 4})
    future = t.apply(5)
    t.waits.progress_reported(view(3, {LEADER: 9, OWN: 9, OTHER: 4})._replace(leader=0))
    t.judge()
    assert not future.done()
    t.pass_ms(3200)
    assert unmet(future).acked == 1


async def test_lifting_the_policy_ends_waiting_writes() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5)
    t.settle(AckPolicy())
    assert met(future).is_met and met(future).needed == 0 and not t.waits.is_on


# Ends -------------------------------------------------------------------------------------------------


async def test_no_write_waits_beyond_the_deadline_of_its_proposal() -> None:
    t = Table(policy(on_timeout=OnTimeout.DEGRADE))
    t.hear({LEADER: 9, OWN: 9})
    future = t.apply(5)
    t.waits.expired(t.sequence)
    assert unmet(future).is_known
    t.waits.expired(t.sequence)
    t.pass_ms(5000)
    assert t.waits.counters.wait_timeouts == 1


async def test_a_stop_leaves_the_acks_unknown() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9})
    future, gone = t.apply(5), t.apply(6)
    gone.cancel()
    t.waits.fail_all()
    assert not unmet(future).is_known and t.waits.count == t.waits.bytes == 0


# A10 --------------------------------------------------------------------------------------------------


async def test_older_and_repeated_reports_change_nothing() -> None:
    t = Table(policy())
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    t.hear({LEADER: 9, OWN: 9, OTHER: 4})
    assert t.waits.counters.wait_pos_backtraverse == 1
    first = t.apply(5)
    assert not first.done(), "what is older may make it late, never wrong"
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    assert met(first).acked == 2
    t.hear({LEADER: 9, OWN: 9, OTHER: 5})
    second = t.apply(6)
    assert not second.done(), "twice the same is not two"
    t.hear({LEADER: 9, OWN: 9, OTHER: 9}, term=2)
    assert not second.done(), "of a leader that is gone"
    t.waits.fail_all()
    second.exception()


async def test_a_clock_that_goes_back_is_counted() -> None:
    t = Table()
    t.pass_ms(100)
    t.pass_ms(-50)
    assert t.waits.counters.timefunc_failures == 1


# The thresholds against a plain reading ---------------------------------------------------------------

_requirements = st.builds(
    AckRequirement,
    replicas=st.integers(0, 3),
    rules=st.sampled_from([(), (LabelRule("zone", "", 2),), (LabelRule("zone", "b", 1),)]),
    stage=st.sampled_from(AckStage),
    counts_learners=st.booleans(),
)
_requests = st.none() | st.builds(
    AckRequest,
    replicas=st.integers(0, 3),
    stage=st.none() | st.sampled_from(AckStage),
    timeout_ms=st.none() | st.just(100),
)
_LABELED = Membership(
    MEMBERS.voters,
    MEMBERS.learners,
    labels=((LEADER, (("zone", "a"),)), (OTHER, (("zone", "b"),)), (LEARNER, (("zone", "b"),))),
)


@given(
    requirement=_requirements,
    request=_requests,
    state=st.sampled_from(AckState),
    on_timeout=st.sampled_from(OnTimeout),
    wait_no_replica=st.booleans(),
    has=st.lists(st.tuples(st.integers(0, 4), st.integers(0, 4), st.booleans()), min_size=4, max_size=4),
    view_term=st.integers(2, 3),
    is_overdue=st.booleans(),
)
def test_the_verdict_equals_a_plain_reading_of_the_rules(
    requirement: AckRequirement,
    request: AckRequest | None,
    state: AckState,
    on_timeout: OnTimeout,
    wait_no_replica: bool,
    has: list[tuple[int, int, bool]],
    view_term: int,
    is_overdue: bool,
) -> None:
    settings = AckSettings(
        AckPolicy(requirement, on_timeout=on_timeout, wait_no_replica=wait_no_replica), state
    )
    members = {i: MemberAcks(i, *facts) for i, facts in enumerate(has, 1)}
    members[LEADER] = members[LEADER]._replace(is_heard=True)  # a leader always hears itself
    seen = AckView(view_term, LEADER, _LABELED, members)
    thresholds = compute_thresholds(request, settings, seen, 3, OWN, 0)
    has_wish = request is not None and request.asks
    is_free = on_timeout is OnTimeout.DEGRADE and not requirement.is_empty and not has_wish
    is_free &= state is AckState.DEGRADED or (state is AckState.RECOVERING and is_overdue)
    for index, term in product((1, 2, 3, 4), (2, 3)):
        verdict = thresholds.of(index, term, is_overdue=is_overdue)
        is_there = view_term == 3 and judge(thresholds.full, seen, index).is_met
        with _explained(thresholds, index, term):
            if thresholds.full.is_empty:
                assert verdict is Verdict.MET
            else:
                assert (verdict is Verdict.MET) == is_there
                assert is_there or not is_free or verdict is Verdict.LIFTED
            assert verdict is not (Verdict.UNMET if term < 3 else Verdict.UNKNOWN)
            if verdict is Verdict.UNKNOWN:
                verdict = Verdict.UNMET
            if verdict is Verdict.LIFTED:
                assert on_timeout is OnTimeout.DEGRADE and requirement.replicas + len(requirement.rules)
                assert state is not AckState.SYNC
                own = AckRequirement(request.replicas if request else 0, counts_learners=True)
                assert own.is_empty or judge(own, seen, index).is_met
                assert not has_wish or (request is not None and request.replicas)
            if verdict is Verdict.UNMET and not is_overdue and wait_no_replica:
                assert state is AckState.DEGRADED and on_timeout is OnTimeout.FAIL
            may_be_met = view_term < 3 or judge(thresholds.full, seen, index).is_possible
            is_lifted = state is AckState.DEGRADED and not requirement.is_empty
            if verdict is Verdict.UNMET and not is_overdue:
                assert is_lifted or not (wait_no_replica or may_be_met)
            if verdict is None and not (is_overdue or wait_no_replica) and on_timeout is OnTimeout.FAIL:
                assert may_be_met
            if verdict is None and is_overdue:
                assert on_timeout is OnTimeout.DEGRADE and state is AckState.SYNC
                assert view_term < 3 or not judge(requirement, seen, index).is_met, "who would say so?"


@contextmanager
def _explained(*facts: object) -> Iterator[None]:
    try:
        yield
    except AssertionError as error:
        raise AssertionError(facts) from error


async def test_labels_that_are_committed_while_no_leader_is_known_count() -> None:
    def in_dr(node_id: NodeId) -> Membership:
        return replace(MEMBERS, labels=((node_id, (("zone", "dr"),)),))

    table = Table(policy(AckRequirement(rules=(LabelRule("zone", "dr", 1),))))
    table.waits.progress_reported(view(3, {LEADER: 9, OWN: 9, OTHER: 7})._replace(membership=in_dr(OWN)))
    table.waits.progress_reported(AckView(3, NO_NODE, in_dr(OTHER), {}))
    assert met(table.apply(7)).is_met
    assert not table.apply(8).done()
