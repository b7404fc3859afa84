"""Computes the configuration that a membership change leads to. Pure functions.

    simple C --enter--> joint (C', C) --leave--> simple C'         if the voters change
    simple C --enter--> simple C'                                  if they do not

Changing the voters always uses joint consensus, even for a single voter (dissertation 4.3). Learners, member
details, the allowed command kinds and the ack policy change in one step, since they affect no quorum. The
last two must each be changed on their own. A policy that the members could not meet is refused, as is a
strict change after which they could no longer meet the current policy (ADR 0015).
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import replace

from raft.core.acks.codec import check_labels
from raft.core.acks.types import AckPolicy, AckRequirement, AckSettings, AckStage, AckState, WaitPoint
from raft.core.errors import ChangeRefusal, ChangeRefused
from raft.core.membership_codec import DETAILS_BYTES_MAX, MEMBERS_MAX, REMOVED_MAX
from raft.core.types import NO_NODE, Labels, Membership, MembershipChange, NodeId


def apply_change(current: Membership, change: MembershipChange, learners_max: int) -> Membership:
    """Return the configuration to be appended for `change`. Raises ChangeRefused."""
    changes_acks = change.ack is not None or change.ack_before is not None
    if _changes_members(change) + changes_acks + bool(change.command_kinds) + change.leaves > 1:
        raise ChangeRefused(ChangeRefusal.MALFORMED)
    if change.leaves:
        if not current.is_joint:
            raise ChangeRefused(ChangeRefusal.NOT_JOINT)
        return leave_joint(current)
    if current.is_joint:
        raise ChangeRefused(ChangeRefusal.PENDING)
    if changes_acks:
        return _with_policy(current, change)
    if change.command_kinds:
        return _with_kinds(current, change)
    if retired := sorted(change.retires.difference(current.members, current.removed)):
        current = replace(current, removed=(*current.removed, *retired))
    _check_node_ids(current, change)
    voters = (current.voters | change.voters) - change.removes - change.learners
    learners = (current.learners | change.learners) - change.removes - change.voters
    if not voters:
        raise ChangeRefused(ChangeRefusal.NO_VOTERS)
    if len(learners) > max(learners_max, len(current.learners)):
        raise ChangeRefused(ChangeRefusal.TOO_MANY_LEARNERS)
    details = _merged_details(current, change, voters | learners)
    labels = _merged_labels(current, change, voters | learners)
    if voters == current.voters:
        new = _simple_membership(current, voters, learners, details, labels)
        if new == current and not retired:
            raise ChangeRefused(ChangeRefusal.NOTHING_TO_DO)
    else:
        new = Membership(
            voters=voters,
            learners=learners - current.voters,
            voters_outgoing=current.voters,
            learners_next=learners & current.voters,
            auto_leave=change.auto_leave,
            details=tuple(sorted(details.items())),
            removed=_removed_ids(current, voters | learners | current.voters),
            labels=tuple(sorted(labels.items())),
            ack=current.ack,
            command_kinds=current.command_kinds,
        )
    if len(new.members) > MEMBERS_MAX:
        raise ChangeRefused(ChangeRefusal.TOO_MANY_MEMBERS)
    required = current.ack.policy.requirement
    # If a forced change has already made the policy unsatisfiable, do not block the repair.
    if (
        change.is_strict
        and unsatisfiable_reasons(required, new)
        and not unsatisfiable_reasons(required, current)
    ):
        raise ChangeRefused(ChangeRefusal.ACKS_IMPOSSIBLE)
    return new


def leave_joint(joint: Membership) -> Membership:
    """Return the configuration that a joint one leads to."""
    learners = joint.learners | joint.learners_next
    return _simple_membership(joint, joint.voters, learners, dict(joint.details), dict(joint.labels))


def with_state(current: Membership, state: AckState) -> Membership:
    """Return `current`, which may be joint, with its ack policy in `state`."""
    return replace(current, ack=replace(current.ack, state=state))


def is_bookkeeping(before: Membership, after: Membership) -> bool:
    """Whether two configurations differ only in the ack policy's state and the allowed kinds of commands.
    The cluster makes such changes automatically, and they affect no quorum."""
    return replace(with_state(after, before.ack.state), command_kinds=before.command_kinds) == before


def is_at_risk(current: Membership, new: Membership, heard: Set[NodeId]) -> bool:
    """Whether the recently active members (`heard`) would fall short of a majority of the new voters.

    A member that is just being added does not count as heard: it may never be started. A cluster of one may
    add a second voter anyway, since it has no other way to grow. Unless that voter was a learner, the cluster
    is unavailable until it starts. etcd does the same.
    """
    if new.voters == current.voters or (len(current.voters) == 1 and current.voters < new.voters):
        return False
    return len(new.voters & heard) < len(new.voters) // 2 + 1


def counting(requirement: AckRequirement, membership: Membership) -> frozenset[NodeId]:
    """Return the members that count for `requirement`, including the leader."""
    if requirement.counts_learners:
        return membership.voters | membership.learners | membership.learners_next
    return membership.voters


def unsatisfiable_reasons(requirement: AckRequirement, membership: Membership) -> Sequence[str]:
    """Describe the parts of `requirement` that `membership` could never meet, under any leader."""
    return _shortfalls(requirement, membership, counting(requirement, membership))


def pair_meets_policy(membership: Membership, leader: NodeId, member: NodeId) -> bool:
    """Whether the ack policy, if any, gates no commits and is met by the disks of `leader` and `member`."""
    policy = membership.ack.policy
    if not policy.is_on:
        return True
    required = policy.requirement
    return (
        policy.wait_point is WaitPoint.AFTER_APPLY
        and required.stage is AckStage.PERSISTED
        and not _shortfalls(required, membership, counting(required, membership) & {leader, member})
    )


def _shortfalls(requirement: AckRequirement, membership: Membership, eligible: Set[NodeId]) -> Sequence[str]:
    reasons = []
    others = max(len(eligible) - 1, 0)
    if requirement.replicas > others:
        reasons.append(f"it needs {requirement.replicas} replicas besides the leader, but has only {others}")
    labels = [label for member, labels in membership.labels if member in eligible for label in labels]
    for rule in requirement.rules:
        values = [value for name, value in labels if name == rule.label]
        if (values.count(rule.value) if rule.value else len(set(values))) < rule.count:
            reasons.append(f"{rule}: too few eligible members have a matching label")
    return reasons


def _changes_members(change: MembershipChange) -> bool:
    return bool(change.voters or change.learners or change.removes or change.details or change.labels)


def _with_policy(current: Membership, change: MembershipChange) -> Membership:
    if change.ack is None:
        raise ChangeRefused(ChangeRefusal.MALFORMED)
    if unsatisfiable_reasons(change.ack.requirement, current):
        raise ChangeRefused(ChangeRefusal.ACKS_IMPOSSIBLE)
    new = replace(current, ack=AckSettings(change.ack, _initial_ack_state(change.ack, current.ack)))
    if new == current:
        # This includes a retry of a change whose reply was lost.
        raise ChangeRefused(ChangeRefusal.NOTHING_TO_DO)
    if change.ack_before is not None and change.ack_before != current.ack.policy:
        raise ChangeRefused(ChangeRefusal.ACKS_CHANGED)
    return new


def _with_kinds(current: Membership, change: MembershipChange) -> Membership:
    kinds = tuple(sorted({*current.command_kinds, *change.command_kinds}))
    if kinds == current.command_kinds:
        raise ChangeRefused(ChangeRefusal.NOTHING_TO_DO)
    return replace(current, command_kinds=kinds)


def _initial_ack_state(policy: AckPolicy, before: AckSettings) -> AckState:
    """Return the initial state for `policy`. It resets to SYNC only if the guarantee changes. Otherwise,
    changing a timeout while a member is down would make every write wait for that member again."""

    def guarantee(candidate: AckPolicy) -> object:
        return candidate.requirement, candidate.wait_point, candidate.on_timeout

    return before.state if policy.is_on and guarantee(policy) == guarantee(before.policy) else AckState.SYNC


def _check_node_ids(current: Membership, change: MembershipChange) -> None:
    groups = (change.voters, change.learners, change.removes)
    named = frozenset[NodeId]().union(*groups)
    detailed = [node_id for node_id, _ in change.details]
    labelled = [node_id for node_id, _ in change.labels]
    if (
        len(named) < sum(map(len, groups))
        or NO_NODE in named
        or len(set(detailed)) < len(detailed)
        or len(set(labelled)) < len(labelled)
        or any(len(data) > DETAILS_BYTES_MAX for _, data in change.details)
    ):
        raise ChangeRefused(ChangeRefusal.MALFORMED)
    for node_id, labels in change.labels:
        try:
            check_labels(labels)
        except ValueError:
            raise ChangeRefused(ChangeRefusal.MALFORMED, node_id) from None
    for node_id in sorted(change.voters | change.learners):
        if node_id in current.removed:
            raise ChangeRefused(ChangeRefusal.ID_USED, node_id)
        if current.details and node_id not in current.members and node_id not in detailed:
            # The entry that added this learner was truncated. Promoting it would create an unreachable voter
            # without an address.
            raise ChangeRefused(ChangeRefusal.UNKNOWN_MEMBER, node_id)
    for node_id in sorted(change.removes):
        if node_id not in current.members:
            raise ChangeRefused(ChangeRefusal.UNKNOWN_MEMBER, node_id)
    for node_id in sorted((change.voters & current.voters) | (change.learners & current.learners)):
        raise ChangeRefused(ChangeRefusal.ALREADY_MEMBER, node_id)


def _merged_details(
    current: Membership, change: MembershipChange, members: frozenset[NodeId]
) -> dict[NodeId, bytes]:
    for node_id, _ in change.details:
        if node_id not in members:
            raise ChangeRefused(ChangeRefusal.UNKNOWN_MEMBER, node_id)
    merged = {**dict(current.details), **dict(change.details)}
    # A leaving member keeps its details while it takes part in the joint configuration.
    kept = members | current.voters
    return {node_id: data for node_id, data in merged.items() if node_id in kept}


def _merged_labels(
    current: Membership, change: MembershipChange, members: frozenset[NodeId]
) -> dict[NodeId, Labels]:
    for node_id, _ in change.labels:
        if node_id not in members:
            raise ChangeRefused(ChangeRefusal.UNKNOWN_MEMBER, node_id)
    merged = {**dict(current.labels), **dict(change.labels)}
    kept = members | current.voters
    return {node_id: labels for node_id, labels in merged.items() if labels and node_id in kept}


def _simple_membership(
    before: Membership,
    voters: frozenset[NodeId],
    learners: frozenset[NodeId],
    details: Mapping[NodeId, bytes],
    labels: Mapping[NodeId, Labels],
) -> Membership:
    members = voters | learners
    return Membership(
        voters=voters,
        learners=learners,
        details=tuple(sorted(pair for pair in details.items() if pair[0] in members)),
        removed=_removed_ids(before, members),
        labels=tuple(sorted(pair for pair in labels.items() if pair[0] in members)),
        ack=before.ack,
        command_kinds=before.command_kinds,
    )


def _removed_ids(before: Membership, members: frozenset[NodeId]) -> tuple[NodeId, ...]:
    return (*before.removed, *sorted(before.members - members))[-REMOVED_MAX:]
