"""The ack policy in a cluster: the gate before a commit, the changes of its state, and who is told what."""

from dataclasses import replace

import pytest

from raft.core.acks.policy import judge
from raft.core.acks.types import AckPolicy, AckRequirement, AckStage, AckState, OnTimeout, WaitPoint
from raft.core.config import Config
from raft.core.errors import AcksMissing, ChangeRefusal, ChangeRefused, DropReason
from raft.core.messages import AckInterest, Acks, AppendEntries, AppendEntriesReply, Applied, MemberAcks
from raft.core.ready import AcksWanted
from raft.core.types import EntryKind, Membership, MembershipChange
from tests.raft.core.helpers.group import LEAVE, Group, adds, effective, ids, removes
from tests.raft.core.helpers.node import ELECTION_TICKS, Node

TIMEOUT_TICKS = 10


HOLD_TICKS = 30


TICK_MS = Config(node_id=1).tick_ms


TWO = AckPolicy(
    AckRequirement(2),
    wait_timeout_ms=TIMEOUT_TICKS * TICK_MS,
    recover_hold_ms=HOLD_TICKS * TICK_MS,
)
"""With three members, this asks for all of them."""


GATE = replace(TWO, wait_point=WaitPoint.BEFORE_APPLY)


DEGRADES = replace(TWO, on_timeout=OnTimeout.DEGRADE)


APPLIED = replace(TWO, requirement=AckRequirement(2, stage=AckStage.APPLIED))


def group(policy: AckPolicy | None, size: int = 3) -> Group:
    """Member 1 leads."""
    cluster = Group(size)
    cluster.elect(1)
    if policy is not None:
        cluster.change(1, MembershipChange(ack=policy))
        assert all(effective(node).ack.policy == policy for node in cluster.nodes.values())
    return cluster


def write(cluster: Group, text: bytes = b"x", at: int = 1) -> int:
    index = cluster[at].raw.propose([text]).first_index
    cluster.run()
    return index


def state(node: Node) -> AckState:
    return node.core.membership.committed.ack.state


def until(cluster: Group, wanted: AckState, ticks_max: int) -> int:
    """Let time pass until the leader has committed the state; return the ticks that it took."""
    for count in range(ticks_max + 1):
        if state(cluster[cluster.leaders[0]]) is wanted:
            return count
        cluster.tick()
    raise AssertionError(f"not {wanted} after {ticks_max} ticks")


def test_before_apply_nothing_is_committed_before_the_policy_is_met() -> None:
    cluster = group(GATE)
    cluster.cut(3)
    before = cluster[1].core.commit_index
    index = write(cluster)
    cluster.tick(TIMEOUT_TICKS - 1)
    assert [cluster[i].core.commit_index for i in (1, 2)] == [before, before]
    assert cluster[2].core.last_index == index, "a majority has it"
    cluster.heal()
    cluster.tick(2)
    assert [node.core.commit_index for node in cluster.nodes.values()] == [index] * 3
    assert state(cluster[1]) is AckState.SYNC


def test_after_apply_the_commit_waits_for_nobody() -> None:
    cluster = group(TWO)
    cluster.cut(3)
    index = write(cluster)
    assert cluster[1].core.commit_index == cluster[2].core.commit_index == index
    assert not judge(TWO.requirement, cluster[2].tracker.view, index).is_met


def test_a_met_policy_does_not_replace_the_majority() -> None:
    """One replica of five members is enough for the policy, but is no majority."""
    cluster = group(replace(GATE, requirement=AckRequirement(1)), 5)
    cluster.cut(3, 4, 5)
    before = cluster[1].core.commit_index
    write(cluster)
    assert cluster[1].core.commit_index == before
    assert judge(AckRequirement(1), cluster[1].tracker.view, before + 1).is_met
    # A majority has the first of two entries, and one follower has both: only the first is committed.
    write(cluster)
    cluster[1].step(AppendEntriesReply(3, 1, cluster[1].core.term, rejected=False, match_index=before + 1))
    assert cluster[1].core.commit_index == before + 1


@pytest.mark.parametrize(
    "change",
    [
        MembershipChange(ack=AckPolicy()),
        MembershipChange(ack=TWO),
        MembershipChange(labels=((2, (("zone", "a"),)),)),
        MembershipChange(ack=replace(GATE, requirement=AckRequirement(1))),
    ],
)
def test_an_entry_that_is_no_command_is_not_held_up_and_releases_earlier_ones(
    change: MembershipChange,
) -> None:
    cluster = group(GATE)
    cluster.cut(3)
    index = write(cluster)
    released = cluster.change(1, change)
    assert cluster[1].core.commit_index == cluster[2].core.commit_index == released == index + 1
    # It does so only when a majority has it: the one that is appended now reaches nobody.
    behind = write(cluster)
    is_lifted = change.ack in (AckPolicy(), TWO) or (
        change.ack is not None and change.ack.requirement.replicas == 1
    )
    assert (cluster[1].core.commit_index == behind) is is_lifted


def test_the_tracker_is_needed_until_the_gate_is_lifted() -> None:
    """A driver that left it out earlier would never raise the limit again."""
    cluster = group(GATE)
    cluster.cut(2, 3)
    cluster.change(1, MembershipChange(ack=AckPolicy()))
    cluster.tick()
    assert cluster[1].tracker.is_needed
    cluster.heal()
    cluster.tick(3)
    assert not cluster[1].tracker.is_needed
    index = write(cluster)
    assert cluster[1].core.commit_index == index


@pytest.mark.parametrize("policy", [None, TWO, AckPolicy(AckRequirement(2, stage=AckStage.APPLIED))])
def test_members_hear_of_a_commit_at_once_if_they_must_apply_it(policy: AckPolicy | None) -> None:
    cluster = Group(3, options={"delays_commits": True})
    cluster.elect(1)
    if policy is not None:
        cluster.change(1, MembershipChange(ack=policy))
    index = write(cluster)
    assert cluster[2].core.commit_index == (index - 1 if policy in (None, TWO) else index)


def test_the_gate_is_lifted_when_a_majority_has_the_change_not_when_it_is_appended() -> None:
    """If the entry that lifts the gate is lost, an earlier commit would have no justification left."""
    cluster = group(replace(GATE, requirement=AckRequirement(4)), 5)
    cluster.cut(5)
    held = cluster[1].core.commit_index
    index = write(cluster)
    cluster.cut(2, 3, 4)
    cluster.change(1, MembershipChange(ack=AckPolicy()))
    assert effective(cluster[1]).ack.policy == AckPolicy()
    assert cluster[1].core.commit_index == held < index


def test_a_new_leader_is_not_held_up_by_the_gate() -> None:
    cluster = group(GATE)
    cluster.cut(1)
    for node_id in (2, 3):
        cluster[node_id].core.election_timer.elapsed_ticks = ELECTION_TICKS
    cluster.elect(2)
    assert cluster[2].core.commit_index == cluster[2].core.last_index
    index = write(cluster, at=2)
    assert cluster[2].core.commit_index == index - 1, "its own commands are held up as usual"


def test_with_fail_a_timeout_lifts_the_gate_and_refuses_commands() -> None:
    """Writes do not wait for ever, and no new one is promised what it cannot get (fault matrix A1)."""
    cluster = group(GATE)
    cluster.cut(3)
    index = write(cluster)
    assert until(cluster, AckState.DEGRADED, 20) in (TIMEOUT_TICKS, TIMEOUT_TICKS + 1)
    assert cluster[2].core.commit_index > index
    with pytest.raises(AcksMissing):
        cluster[1].core.propose([b"y"])
    request_id = cluster[2].core.propose([b"z"]).request_id
    cluster.run()
    assert (request_id, DropReason.ACKS_MISSING) in cluster[2].dropped
    assert cluster[1].core.last_index == cluster[1].core.commit_index, "no refused command is in a log"
    cluster.heal()
    until(cluster, AckState.RECOVERING, ELECTION_TICKS + 5)
    accepted = write(cluster)
    assert cluster[3].core.commit_index == accepted
    assert until(cluster, AckState.SYNC, HOLD_TICKS + 5) >= HOLD_TICKS - 2
    assert cluster[1].tracker.counts.degrades == cluster[2].tracker.counts.degrades == 1
    assert cluster[2].tracker.counts.state_changes == 3


def test_a_slow_commit_of_the_degraded_state_is_not_taken_for_a_recovery() -> None:
    """Until that commit, the leader's commit index is one that the missing member has."""
    cluster = group(GATE)
    cluster.cut(3)
    write(cluster)
    cluster.tick(TIMEOUT_TICKS - 1)
    cluster.cut(2)
    cluster.tick(ELECTION_TICKS - 2)
    assert effective(cluster[1]).ack.state is AckState.DEGRADED and state(cluster[1]) is AckState.SYNC
    cluster.heal()
    cluster.cut(3)
    until(cluster, AckState.DEGRADED, ELECTION_TICKS)
    for _ in range(TIMEOUT_TICKS):
        cluster.tick()
        assert state(cluster[1]) is AckState.DEGRADED


def test_with_degrade_a_timeout_adds_one_entry_and_recovery_takes_the_hold_time() -> None:
    """The cluster goes on with a majority, until the policy is surely met again (fault matrix A2)."""
    cluster = group(DEGRADES)
    cluster.cut(3)
    write(cluster)
    assert until(cluster, AckState.DEGRADED, 20) in (TIMEOUT_TICKS, TIMEOUT_TICKS + 1)
    last = cluster[1].core.last_index
    assert write(cluster) == last + 1
    cluster.tick(60)
    assert state(cluster[2]) is AckState.DEGRADED
    assert cluster[1].core.last_index == last + 1, "one entry says so"
    cluster.heal()
    until(cluster, AckState.RECOVERING, ELECTION_TICKS + 5)
    assert until(cluster, AckState.SYNC, HOLD_TICKS + 5) >= HOLD_TICKS - 2
    assert [state(node) for node in cluster.nodes.values()] == [AckState.SYNC] * 3
    # The second recovery takes as long as the first.
    cluster.cut(3)
    write(cluster)
    until(cluster, AckState.DEGRADED, 20)
    cluster.heal()
    until(cluster, AckState.RECOVERING, ELECTION_TICKS + 5)
    assert until(cluster, AckState.SYNC, HOLD_TICKS + 5) >= HOLD_TICKS - 2


def test_with_after_apply_and_fail_the_state_never_changes() -> None:
    cluster = group(TWO)
    cluster.cut(3)
    write(cluster)
    cluster.tick(4 * TIMEOUT_TICKS)
    assert effective(cluster[1]).ack.state is AckState.SYNC


@pytest.mark.parametrize("policy", [GATE, DEGRADES])
def test_the_policy_does_not_degrade_without_writes(policy: AckPolicy) -> None:
    cluster = group(policy)
    cluster.cut(3)
    cluster.change(1, MembershipChange(labels=((2, (("zone", "a"),)),)))
    cluster.tick(4 * TIMEOUT_TICKS)
    assert effective(cluster[1]).ack.state is AckState.SYNC
    assert cluster[1].core.last_index == cluster[1].core.commit_index


@pytest.mark.parametrize("policy", [GATE, DEGRADES])
def test_a_leader_without_a_majority_never_leaves_sync(policy: AckPolicy) -> None:
    """It could not commit that it gave up the policy (fault matrix A3). With check-quorum off, so that it
    leads on."""
    cluster = Group(3, options={"check_quorum": 0, "pre_vote": 0})
    cluster.elect(1)
    cluster.change(1, MembershipChange(ack=policy))
    cluster.cut(2, 3)
    index = write(cluster)
    cluster.tick(5 * TIMEOUT_TICKS, only=[1])
    assert cluster[1].core.last_index == index
    assert effective(cluster[1]).ack.state is AckState.SYNC
    assert cluster[1].core.commit_index < index


def test_time_without_a_majority_does_not_degrade_the_policy() -> None:
    cluster = Group(3, options={"check_quorum": 0, "pre_vote": 0})
    cluster.elect(1)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    cluster.cut(2, 3)
    write(cluster)
    cluster.tick(5 * TIMEOUT_TICKS, only=[1])
    cluster.heal()
    cluster.tick(TIMEOUT_TICKS, only=[1])
    assert effective(cluster[1]).ack.state is AckState.SYNC


def test_a_flapping_member_causes_one_pair_of_entries_per_hold_time() -> None:
    """Otherwise the policy would be off and on all the time (fault matrix A4)."""
    cluster = group(DEGRADES)
    first = cluster[1].core.last_index
    ticks = 12 * HOLD_TICKS
    for tick in range(ticks):
        if tick % 24 == 0:
            cluster.cut(3)
        elif tick % 24 == 12:
            cluster.heal()
        if tick % 3 == 0:
            write(cluster)
        cluster.tick()
    log = cluster[1].disk.list[first:]
    changes = [entry for entry in log if entry.kind == EntryKind.MEMBERSHIP]
    assert 1 <= len(changes) <= 2 * ticks // HOLD_TICKS


@pytest.mark.slow
def test_repeated_long_absences_of_a_member() -> None:
    cluster = group(DEGRADES)
    last = cluster[1].core.last_index
    ticks_of_changes = []
    for tick in range(10 * HOLD_TICKS):
        (cluster.heal if tick // 50 % 2 else lambda: cluster.cut(3))()
        write(cluster)
        cluster.tick()
        found = [e.index for e in cluster[1].disk.list[last:] if e.kind == EntryKind.MEMBERSHIP]
        if found:
            ticks_of_changes += [tick] * len(found)
            last = cluster[1].disk.last_index
    # The state is DEGRADED at most once per hold time.
    assert len(ticks_of_changes) >= 4
    degrades = cluster[1].tracker.counts.degrades
    assert 2 <= degrades <= ticks_of_changes[-1] // HOLD_TICKS + 1


def test_a_new_leader_keeps_the_state_and_restarts_the_times() -> None:
    """The state is in the log, and the times are not (fault matrix A5)."""
    cluster = group(DEGRADES)
    cluster.cut(3)
    write(cluster)
    until(cluster, AckState.DEGRADED, 20)
    cluster[1].raw.transfer_leadership(2)
    cluster.run()
    assert cluster.leaders == [2]
    assert state(cluster[2]) is AckState.DEGRADED
    cluster.tick(60)
    assert state(cluster[2]) is AckState.DEGRADED
    cluster.heal()
    until(cluster, AckState.SYNC, HOLD_TICKS + 30)


def test_the_policy_may_degrade_at_once_if_a_member_is_unreachable() -> None:
    cluster = group(replace(DEGRADES, wait_no_replica=False, wait_timeout_ms=60_000))
    cluster.cut(3)
    cluster.tick(3 * ELECTION_TICKS)
    assert effective(cluster[1]).ack.state is AckState.SYNC, "nobody waits"
    write(cluster)
    cluster.tick(2)
    assert state(cluster[1]) is AckState.DEGRADED
    cluster.tick(2 * HOLD_TICKS)
    assert state(cluster[1]) is AckState.DEGRADED


def test_writes_before_the_policy_wait_for_nobody() -> None:
    cluster = group(None)
    cluster.cut(3)
    write(cluster)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    cluster.tick(4 * TIMEOUT_TICKS)
    assert effective(cluster[1]).ack.state is AckState.SYNC


def test_only_committed_labels_count() -> None:
    """A label that is only appended may be rolled back after a client was told that a member with this label
    has its write."""
    cluster = group(None)
    cluster.cut(1)
    index = cluster[1].core.propose([b"x"]).first_index
    cluster[1].raw.propose_change(MembershipChange(labels=((2, (("zone", "dr"),)),)))
    cluster.run()
    assert effective(cluster[1]).labels and not cluster[1].tracker.view.membership.labels
    cluster.heal()
    cluster.tick(3)
    assert cluster[1].core.commit_index > index
    assert cluster[1].tracker.view.membership.labels == ((2, (("zone", "dr"),)),)


def test_the_index_at_which_the_policy_began() -> None:
    cluster = group(None)
    write(cluster)
    cluster.change(1, MembershipChange(ack=TWO))
    begin = cluster[1].core.membership.committed_index
    assert cluster[1].tracker.policy_begin_index == begin
    write(cluster)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    cluster.change(1, MembershipChange(labels=((2, (("zone", "dr"),)),)))
    assert {node.tracker.policy_begin_index for node in cluster.nodes.values()} == {begin}
    cluster.change(1, MembershipChange(ack=AckPolicy()))
    cluster.change(1, MembershipChange(ack=TWO))
    assert cluster[1].tracker.policy_begin_index == cluster[1].core.membership.committed_index


def test_state_changes_are_counted_from_the_state_in_a_snapshot() -> None:
    cluster = group(replace(DEGRADES, requirement=AckRequirement(3)), 4)
    behind = cluster[3]
    cluster.cut(4)
    write(cluster)
    until(cluster, AckState.DEGRADED, 20)
    cluster.tick(3)
    assert behind.tracker.counts.degrades == 1
    cluster.heal()
    cluster.cut(3)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    cluster.change(1, MembershipChange(ack=replace(DEGRADES, requirement=AckRequirement(3))))
    cluster.heal()
    meta = cluster[1].snapshot()
    assert meta.membership.ack.state is AckState.SYNC
    behind.offer(meta, cluster[1].applied)
    behind.settle()
    cluster.run()
    cluster.tick(2)
    cluster.cut(4)
    write(cluster)
    until(cluster, AckState.DEGRADED, 60)
    cluster.tick(3)
    assert behind.tracker.counts.degrades == 2


def test_waiting_writes_wait_for_the_next_policy_too() -> None:
    cluster = group(TWO)
    met = write(cluster)
    cluster.cut(3)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    cluster.tick(4 * TIMEOUT_TICKS)
    assert effective(cluster[1]).ack.state is AckState.SYNC, "writes that met the old policy are done"
    cluster.change(1, MembershipChange(ack=TWO))
    assert write(cluster) > met
    cluster.tick(2)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    until(cluster, AckState.DEGRADED, TIMEOUT_TICKS + 2)


def test_a_state_change_does_not_wait_for_a_membership_change() -> None:
    cluster = Group(4, spares=1)
    cluster.elect(1)
    policy = replace(DEGRADES, requirement=AckRequirement(3))
    cluster.change(1, MembershipChange(ack=policy))
    cluster.change(1, adds(5, auto_leave=False))
    assert effective(cluster[1]).is_joint
    cluster.cut(4, 5)
    write(cluster)
    until(cluster, AckState.DEGRADED, 20)
    assert effective(cluster[1]).is_joint
    with pytest.raises(ChangeRefused) as refused:
        cluster[1].raw.propose_change(removes(2))
    assert refused.value.refusal is ChangeRefusal.PENDING
    cluster.heal()
    cluster.change(1, LEAVE)
    assert not effective(cluster[1]).is_joint
    assert effective(cluster[1]).ack.policy == policy


def test_nothing_is_appended_while_leadership_is_handed_over() -> None:
    cluster = group(DEGRADES)
    cluster.cut(3)
    index = write(cluster)
    cluster.tick(TIMEOUT_TICKS - 1)
    cluster[1].raw.transfer_leadership(3)
    cluster.tick(3, only=[1])
    assert cluster[1].core.last_index == index


def test_followers_with_callers_get_acks_before_they_learn_of_the_commit() -> None:
    cluster = group(TWO)
    write(cluster, at=2)
    seen: list[tuple[int, int]] = []
    index = cluster[1].core.propose([b"x"]).first_index
    for _ in range(30):
        cluster.collect()
        for message in cluster.network:
            if message.to == 2 and isinstance(message, Acks):
                seen.append((0, sorted(one.persisted_index for one in message.members)[1]))
            elif message.to == 2 and isinstance(message, AppendEntries):
                seen.append((1, message.commit_index))
        if not cluster.round():
            break
    told = [position for position, (is_append, known) in enumerate(seen) if not is_append and known >= index]
    commits = [position for position, (is_append, commit) in enumerate(seen) if is_append and commit >= index]
    assert told[0] < commits[0]
    assert judge(TWO.requirement, cluster[2].tracker.view, index).is_met
    assert cluster[2].views[-1] == cluster[2].tracker.view


def test_no_messages_without_a_policy_and_without_questions() -> None:
    cluster = group(None)
    write(cluster)
    cluster.tick(5)
    assert not [m for m in cluster.heard if isinstance(m, Acks | AckInterest | Applied)]
    assert not any(node.views for node in cluster.nodes.values())
    assert cluster[1].tracker.watch is None


def test_members_get_acks_for_two_election_timeouts_after_they_asked() -> None:
    cluster = group(None)
    cluster[2].report(AcksWanted(applied=False))
    cluster.run()
    index = write(cluster)
    cluster.tick()
    assert cluster[2].tracker.view.members[3].persisted_index == index
    assert not cluster[3].tracker.view.members
    assert not [m for m in cluster.heard if isinstance(m, Applied)]
    cluster.tick(3 * ELECTION_TICKS)
    cluster.heard.clear()
    write(cluster)
    cluster.tick(5)
    assert not [m for m in cluster.heard if isinstance(m, Acks)]


def test_a_lost_report_request_is_retried() -> None:
    cluster = group(None)
    cluster.cut(2)
    cluster[2].report(AcksWanted(applied=False))
    cluster.run()
    cluster.heal()
    cluster.tick(2)
    cluster[2].report(AcksWanted(applied=False))
    cluster.run()
    assert cluster[2].tracker.view.members[1].persisted_index
    asked = [m for m in cluster.heard if isinstance(m, AckInterest)]
    for _ in range(5):
        cluster[2].report(AcksWanted(applied=False))
    cluster.run()
    assert [m for m in cluster.heard if isinstance(m, AckInterest)] == asked, (
        "the leader is not asked again at each call"
    )


@pytest.mark.parametrize("by_policy", [True, False])
def test_members_report_applied_indexes_on_request(by_policy: bool) -> None:
    cluster = group(APPLIED if by_policy else None)
    if not by_policy:
        cluster[2].report(AcksWanted(applied=True))
        cluster.run()
    index = write(cluster)
    cluster.tick()
    for node in cluster.nodes.values():
        if by_policy or node.node_id < 3:
            assert [one.applied_index for one in node.tracker.view.members.values()] == [index] * 3
    # If a message is lost, the next heartbeat repeats it.
    index = cluster[1].core.propose([b"y"]).first_index
    cluster.run(lambda message: not isinstance(message, Applied))
    assert cluster[1].tracker.view.members[3].applied_index == index - 1
    cluster.tick(2)
    assert cluster[1].tracker.view.members[3].applied_index == index


def test_the_leader_asks_on_its_own_behalf() -> None:
    cluster = group(None)
    cluster[1].report(AcksWanted(applied=True))
    cluster.run()
    index = write(cluster)
    assert cluster[1].views[-1].members[2] == MemberAcks(2, index, index, True)


def test_a_view_belongs_to_one_term_and_one_leader() -> None:
    cluster = group(TWO)
    write(cluster)
    cluster.tick()
    old = next(m for m in reversed(cluster.heard) if isinstance(m, Acks) and m.to == 3)
    cluster[1].raw.transfer_leadership(2)
    cluster.run()
    cluster.tick(2)
    view = cluster[3].tracker.view
    assert (view.leader, view.term) == (2, cluster[2].core.term)
    forged = MemberAcks(3, 99, 99, True)
    cluster[3].step(replace(old, members=[forged]))
    cluster[3].step(replace(old, term=cluster[3].core.term, members=[forged]))
    assert cluster[3].tracker.view == view, "this came from another member, or an older leader"
    cluster[3].core.campaign()
    assert not cluster[3].tracker.view.members


def test_late_and_duplicate_acknowledgements_change_nothing() -> None:
    """They must not release a write that too few members have (fault matrix A10)."""
    cluster = group(TWO)
    write(cluster)
    index = write(cluster)
    late = AppendEntriesReply(3, 1, cluster[1].core.term, rejected=False, match_index=1)
    for message in (late, late, Applied(3, 1, late.term, 2), Applied(3, 1, late.term, 1)):
        cluster[1].step(message)
    stranger = AppendEntriesReply(9, 1, late.term, rejected=False, match_index=index)
    cluster[1].step(stranger, Applied(9, 1, late.term, index), Applied(2, 1, late.term, 999))
    members = cluster[1].tracker.view.members
    assert set(members) == {1, 2, 3}
    assert (members[3].persisted_index, members[3].applied_index) == (index, 2)
    assert members[2].applied_index == 0, "nobody can have applied entries that we never had"
    assert cluster[1].tracker.counts.late_acks == 2


def test_a_removed_member_does_not_count() -> None:
    cluster = group(replace(GATE, requirement=AckRequirement(2)), 4)
    cluster.change(1, removes(4))
    cluster.cut(3)
    before = cluster[1].core.commit_index
    index = write(cluster)
    cluster[1].step(AppendEntriesReply(4, 1, cluster[1].core.term, rejected=False, match_index=index))
    assert cluster[1].core.commit_index == before


def test_a_recovering_member_does_not_count() -> None:
    cluster = group(TWO)
    index = write(cluster)
    cluster.cut(3)
    cluster[3].crash()
    cluster[3].lose(1)
    cluster[3].restart()
    cluster.heal()
    for _ in range(30):
        cluster[1].give_tick()
        cluster.round(lambda message: not (message.to == 3 and isinstance(message, AppendEntries)))
    acks = cluster[1].tracker.view.members[3]
    assert (acks.persisted_index, acks.applied_index, acks.is_heard) == (0, 0, False)
    assert not judge(TWO.requirement, cluster[1].tracker.view, index).is_met


def test_what_acknowledgements_by_the_leader_alone_rely_on() -> None:
    cluster = group(None)
    core = cluster[1].core
    assert core.heard_quorum
    assert not cluster[2].core.heard_quorum
    assert core.stable_index == core.last_index
    assert [core.term_at(core.last_index), core.term_at(core.last_index + 1)] == [core.term, None]
    cluster.cut(2, 3)
    cluster.tick(ELECTION_TICKS, only=[1])
    assert not core.heard_quorum
    cluster.heal()
    cluster = group(None)
    write(cluster)
    cluster[1].compact(2)
    assert cluster[1].core.term_at(1) is None


def test_a_restarted_member_reads_policy_and_state_from_its_log() -> None:
    cluster = group(GATE)
    cluster.cut(3)
    write(cluster)
    until(cluster, AckState.DEGRADED, 20)
    for node_id in (1, 2):
        cluster[node_id].crash()
        cluster[node_id].restart()
    assert state(cluster[1]) is AckState.DEGRADED
    cluster.elect(1)
    with pytest.raises(AcksMissing):
        cluster[1].core.propose([b"y"])
    cluster.tick()
    assert cluster[2].tracker.view.members[1].persisted_index
    assert cluster[2].views
    assert cluster[1].tracker.counts.state_changes == 0, "this was so before the process started"


def test_a_learner_counts_if_the_policy_says_so() -> None:
    learner = Membership(ids(1, 2, 3), learners=ids(4))
    cluster = Group(3, spares=1, membership=learner)
    cluster.elect(1)
    cluster.change(
        1, MembershipChange(ack=replace(GATE, requirement=AckRequirement(2, counts_learners=True)))
    )
    cluster.cut(3)
    index = write(cluster)
    assert cluster[1].core.commit_index == index
    cluster.cut(4)
    write(cluster)
    assert cluster[1].core.commit_index == index


@pytest.mark.parametrize("policy", [GATE, replace(GATE, on_timeout=DEGRADES.on_timeout), DEGRADES])
def test_a_write_right_after_a_policy_change_is_not_forgotten(policy: AckPolicy) -> None:
    """A majority had the write before the leader's next tick. The leader once took it for a write under the
    former policy, and the gate stayed shut until the next write."""
    cluster = group(replace(policy, requirement=AckRequirement(1)))
    cluster.tick(3)
    cluster.cut(3)
    cluster.change(1, MembershipChange(ack=policy))
    index = write(cluster)
    cluster.tick(3 * TIMEOUT_TICKS)
    assert cluster[1].core.commit_index >= index
    assert state(cluster[1]) is AckState.DEGRADED


def test_a_write_between_two_changes_in_one_tick_is_not_forgotten() -> None:
    cluster = group(None)
    cluster[1].report(AcksWanted(applied=False))  # so the leader counts acknowledgements already
    cluster.tick(3)
    cluster.cut(3)
    cluster.change(1, MembershipChange(ack=DEGRADES))
    write(cluster)
    cluster.change(1, MembershipChange(labels=((2, (("zone", "a"),)),)))
    cluster.tick(3 * TIMEOUT_TICKS)
    assert state(cluster[1]) is AckState.DEGRADED


@pytest.mark.parametrize("policy", [GATE, DEGRADES])
@pytest.mark.parametrize("is_loss", [True, False])
def test_entries_that_met_the_policy_never_degrade_it_later(policy: AckPolicy, is_loss: bool) -> None:
    """A member that had everything loses it, or a new member takes its place. Nobody waits for either."""
    cluster = Group(3, spares=1)
    cluster.elect(1)
    cluster.change(1, MembershipChange(ack=policy))
    write(cluster)
    cluster.tick(3)
    behind = 3 if is_loss else 4
    if is_loss:
        cluster[3].crash()
        cluster[3].lose(1)
        cluster[3].restart()
    else:
        cluster.cut(4)
        cluster.change(1, MembershipChange(voters=ids(4), removes=ids(3)))
        assert effective(cluster[1]).voters == ids(1, 2, 4)
    for _ in range(TIMEOUT_TICKS + 3):
        for node in cluster.nodes.values():
            node.give_tick()
        cluster.run(lambda message: not (message.to == behind and isinstance(message, AppendEntries)))
    assert effective(cluster[1]).ack.state is AckState.SYNC
    write(cluster)  # it is accepted


def recovering(policy: AckPolicy) -> Group:
    cluster = group(policy)
    cluster.cut(3)
    write(cluster)
    until(cluster, AckState.DEGRADED, 2 * TIMEOUT_TICKS)
    cluster.heal()
    until(cluster, AckState.RECOVERING, HOLD_TICKS)
    return cluster


def test_a_member_that_comes_and_goes_does_not_keep_the_policy_recovering() -> None:
    """It was away for two thirds of the time, and each absence made the state wait again."""
    cluster = recovering(DEGRADES)
    ticks = 0
    while state(cluster[1]) is AckState.RECOVERING:
        if ticks % 24 == 0:
            cluster.cut(3)
        elif ticks % 24 == 16:
            cluster.heal()
        write(cluster)
        cluster.tick()
        ticks += 1
        assert ticks < 4 * HOLD_TICKS
    assert ticks >= HOLD_TICKS


def test_a_new_leader_does_not_take_unknown_for_unmet() -> None:
    """The hold time is shorter than the time by which the leader looks back."""
    cluster = group(replace(GATE, wait_timeout_ms=40 * TICK_MS, recover_hold_ms=3 * TICK_MS))
    cluster.cut(3)
    write(cluster)
    until(cluster, AckState.DEGRADED, 60)
    cluster.heal()
    until(cluster, AckState.RECOVERING, 40)
    cluster[1].raw.transfer_leadership(2)
    cluster.run()
    assert cluster.leaders == [2]
    degrades = cluster[2].tracker.counts.degrades
    until(cluster, AckState.SYNC, 60)
    assert cluster[2].tracker.counts.degrades == degrades


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("on_timeout", OnTimeout)
@pytest.mark.parametrize("hold_ticks", [2, 12])
def test_a_write_is_hidden_for_its_whole_timeout_at_any_moment_of_a_recovery(on_timeout, hold_ticks) -> None:
    """Also if the state returns to SYNC behind it, or would flap back to DEGRADED."""
    for ticks in range(hold_ticks + 2):
        cluster = recovering(replace(GATE, on_timeout=on_timeout, recover_hold_ms=hold_ticks * TICK_MS))
        cluster.tick(ticks)
        cluster.cut(3)
        index = write(cluster)
        cluster.tick(TIMEOUT_TICKS - 1)
        assert cluster[1].core.commit_index < index, ticks
        until(cluster, AckState.DEGRADED, 3)


@pytest.mark.parametrize("repair", [{"ack": AckPolicy()}, {"labels": ((2, (("zone", "dr"),)),)}])
def test_allowing_a_kind_of_command_exposes_no_write_and_blocks_no_operator(repair) -> None:
    cluster = group(GATE)
    cluster.cut(3)
    cluster.change(1, MembershipChange(command_kinds=(6,)))
    assert cluster[1].core.membership.committed.command_kinds == (6,), "it needs only a majority"
    index = write(cluster)
    cluster.change(1, MembershipChange(command_kinds=(7,)))
    assert cluster[1].core.commit_index < index
    cluster.change(1, MembershipChange(**repair))
    assert cluster[1].core.commit_index == index + 2


def test_a_new_leader_degrades_for_the_writes_of_the_old_one() -> None:
    cluster = group(DEGRADES)
    cluster.cut(3)
    write(cluster)
    cluster[1].raw.transfer_leadership(2)
    cluster.run()
    assert cluster.leaders == [2]
    assert until(cluster, AckState.DEGRADED, 2 * TIMEOUT_TICKS) >= TIMEOUT_TICKS
