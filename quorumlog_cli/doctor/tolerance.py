"""Says in one line which losses a running cluster survives. That is no finding: every cluster has limits."""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import replace

from kvstore.client import AckStatus
from quorumlog_cli.doctor.facts import Facts
from raft import AckPolicy, AckRequirement, LabelRule, Membership, bootstrap


def describe_tolerance(facts: Facts) -> str:
    """Return the line, or "" unless there is one cluster with a leader. Members that are down count as lost
    already."""
    statuses = [seen.status for seen in facts.seen if seen.status is not None and seen.status.leader]
    if not facts.members or len({status.header.cluster_id for status in statuses}) != 1:
        return ""
    membership = Membership(
        voters=frozenset(each.member_id for each in facts.members if not each.is_learner),
        learners=frozenset(each.member_id for each in facts.members if each.is_learner),
    )
    running = {status.header.member_id for status in statuses}
    if facts.acks is not None:
        membership = _with_acks(membership, facts.acks)
        # The leader knows best: this machine may not reach every member.
        running = {each.member_id for each in facts.acks.members if each.is_heard} or running
    down = membership.members - running
    names = {each.member_id: each.name or f"{each.member_id:x}" for each in facts.members}

    line = f"with {_listed(down, names)} down, " if down else ""
    line += "the majority " + _survived(
        membership, lambda lost: bootstrap.fault_tolerance(membership, down | lost).majority
    )
    if membership.ack.policy.is_on:
        line += "; the ack policy " + _survived(
            membership, lambda lost: bootstrap.fault_tolerance(membership, down | lost).policy
        )
    for label, zones in sorted(bootstrap.zones_of(membership).items()):
        if unlabelled := membership.voters.difference(*zones.values()):
            line += f"; the {label} of {_listed(unlabelled, names)} is unknown"
    return line


def _with_acks(membership: Membership, acks: AckStatus) -> Membership:
    """Add the labels and the ack policy."""
    settings = acks.settings
    required = AckRequirement(
        replicas=settings.replicas or 0,
        rules=tuple(LabelRule(*rule) for rule in settings.rules or ()),
        counts_learners=bool(settings.counts_learners),
    )
    labels = tuple((each.member_id, each.labels) for each in acks.members)
    return replace(membership, labels=labels, ack=replace(membership.ack, policy=AckPolicy(required)))


def _survived(membership: Membership, tolerance: Callable[[Set[int]], int]) -> str:
    """`tolerance` returns how many more members can fail after the given ones."""
    count = tolerance(frozenset())
    if count < 0:
        return "lacks members already"
    survived = [f"any {count} member{'s' if count > 1 else ''}"] if count else []
    fatal = [] if count else ["1 member"]
    for label, zones in sorted(bootstrap.zones_of(membership).items()):
        unlabelled = membership.members.difference(*zones.values())  # they may be in any zone
        if needed := [value for value, zone in sorted(zones.items()) if tolerance(zone | unlabelled) < 0]:
            fatal.append(f"{label} {' or '.join(needed)}")
            if others := sorted(zones.keys() - needed):
                survived.append(f"{label} {' or '.join(others)}")
        else:
            survived.append(f"any 1 {label}")
    clauses = [f"survives the loss of {' or of '.join(survived)}"] if survived else []
    if fatal:
        clauses.append(f"can fail with the loss of {' or of '.join(fatal)}")
    return ", but ".join(clauses)


def _listed(members: Set[int], names: dict[int, str]) -> str:
    return ", ".join(sorted(names[member] for member in members))
