"""Computes a running cluster's fault tolerance, and suggests better voter placement. The results are not
reported as problems, since every cluster has limits."""

from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

from kvstore.client import AckStatus
from quorumlog_cli.doctor.observations import ClusterState
from raft import AckPolicy, AckRequirement, LabelRule, Membership, bootstrap


@dataclass(frozen=True, slots=True)
class SurvivedLosses:
    """The member and zone failures that the majority, or the ack policy, can tolerate."""

    members: int
    """How many more members can fail, whichever they are. Negative if too many are already down."""
    zones: Mapping[str, Mapping[str, bool]]
    """Whether each zone can fail, keyed by label name and then by label value."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """A cluster's fault tolerance. Its field names and those of `SurvivedLosses` are JSON keys in the output
    of `doctor --tolerance`."""

    down: list[str]
    """The members that already count as lost."""
    majority: SurvivedLosses
    ack_policy: SurvivedLosses | None
    unlabelled: Mapping[str, list[str]]
    """The voters whose zone is unknown, keyed by label name."""
    advice: list[str]
    """Remarks on the number and the placement of the voters."""


def find_tolerance(state: ClusterState) -> Tolerance | None:
    """Return the fault tolerance, or None unless there is exactly one cluster with a leader."""
    statuses = [status for status in state.statuses if status.leader]
    if not state.members or len({status.header.cluster_id for status in statuses}) != 1:
        return None
    membership = Membership(
        voters=frozenset(member.member_id for member in state.members if not member.is_learner),
        learners=frozenset(member.member_id for member in state.members if member.is_learner),
    )
    running = {status.header.member_id for status in statuses}
    if state.acks is not None:
        membership = _apply_ack_status(membership, state.acks)
        # Prefer the leader's view: this machine may not reach every member.
        running = {member.member_id for member in state.acks.members if member.is_heard} or running
    down = membership.members - running
    names = state.names
    majority = _evaluate(membership, lambda lost: bootstrap.fault_tolerance(membership, down | lost).majority)
    policy = _evaluate(membership, lambda lost: bootstrap.fault_tolerance(membership, down | lost).policy)
    return Tolerance(
        down=sorted(names[member_id] for member_id in down),
        majority=majority,
        ack_policy=policy if membership.ack.policy.is_on else None,
        unlabelled={
            label: sorted(names[member_id] for member_id in unlabelled)
            for label, zones in sorted(bootstrap.zones_of(membership).items())
            if (unlabelled := membership.voters.difference(*zones.values()))
        },
        advice=[*_size_advice(len(membership.voters)), *islice(_better_placements(membership), 1)],
    )


def describe_tolerance(tolerance: Tolerance) -> str:
    """Summarize the fault tolerance in one line."""
    describe = partial(_describe, are_some_down=bool(tolerance.down))
    line = f"with {', '.join(tolerance.down)} down, " if tolerance.down else ""
    line += describe(tolerance.majority, "the majority", "stop the cluster")
    if tolerance.ack_policy is not None:
        line += "; " + describe(tolerance.ack_policy, "the ack policy", "leave the ack policy unmet")
    for label, names in tolerance.unlabelled.items():
        line += f"; the {label} of {', '.join(names)} is unknown"
    return line


def _apply_ack_status(membership: Membership, acks: AckStatus) -> Membership:
    """Return `membership` with the members' labels and the ack policy filled in from `acks`."""
    settings = acks.settings
    required = AckRequirement(
        replicas=settings.replicas or 0,
        rules=tuple(LabelRule(*rule) for rule in settings.rules or ()),
        counts_learners=bool(settings.counts_learners),
    )
    labels = tuple((member.member_id, member.labels) for member in acks.members)
    return replace(membership, labels=labels, ack=replace(membership.ack, policy=AckPolicy(required)))


def _evaluate(membership: Membership, tolerance: Callable[[Set[int]], int]) -> SurvivedLosses:
    """Return the survivable losses. `tolerance` returns how many more members can fail after a given set."""
    survived = {}
    for label, zones in sorted(bootstrap.zones_of(membership).items()):
        unlabelled = membership.members.difference(*zones.values())  # they may be in any zone
        survived[label] = {value: tolerance(zone | unlabelled) >= 0 for value, zone in sorted(zones.items())}
    return SurvivedLosses(tolerance(frozenset()), survived)


def _describe(losses: SurvivedLosses, subject: str, consequence: str, *, are_some_down: bool) -> str:
    count = losses.members
    if count < 0:
        return f"{subject} already has too few members"
    survived = [f"any {count} member{'s' if count > 1 else ''}"] if count else []
    fatal = [] if count else ["one more member" if are_some_down else "one member"]
    for label, zones in losses.zones.items():
        if needed := [value for value, can_fail in zones.items() if not can_fail]:
            fatal.append(f"{label} {' or '.join(needed)}")
            if others := [value for value, can_fail in zones.items() if can_fail]:
                survived.append(f"{label} {' or '.join(others)}")
        else:
            survived.append(f"any 1 {label}")
    clauses = [f"{subject} survives the loss of {' or of '.join(survived)}"] if survived else []
    if fatal:
        clauses.append(f"losing {' or '.join(fatal)} can {consequence}")
    return ", but ".join(clauses)


def _size_advice(voters: int) -> list[str]:
    return [] if voters % 2 else [f"{voters} voters tolerate no more failures than {voters - 1}"]


def _better_placements(membership: Membership) -> Iterator[str]:
    """Yield advice to move one voter to another zone, for each move that improves fault tolerance. Existing
    zones are tried first."""
    labels, new_id = dict(membership.labels), max(membership.members) + 1
    for label, zones in sorted(bootstrap.zones_of(membership).items()):
        destinations = {value: f"{label} {value}" for value in sorted(zones)}
        destinations[f"{max(zones)}+"] = f"a new {label}"  # any value that no member has
        for target, place in destinations.items():
            for source, zone in sorted(zones.items()):
                for voter in zone & membership.voters:
                    moved = tuple((dict(labels[voter]) | {label: target}).items())
                    before = replace(membership, labels=(*membership.labels, (new_id, moved)))
                    after = replace(before, voters=before.voters - {voter} | {new_id})
                    if bootstrap.survives_more(after, before):
                        move = f"replace a voter in {label} {source} by one in {place}"
                        yield f"to tolerate more failures, {move}"
