"""Reports the status of the ack policy: which members block it, and whether a recovery has suspended it.

A cluster created from a backup or from one surviving member starts without an ack policy. Its initial members
record this by publishing a `Recovery`. While the policy is off, the recovery is reported as pending until an
operator dismisses it, which a member also publishes. Published records outlive their members, but are not
backed up. A backup stores only the policy's text, so that a restore can tell whether an operator must act.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from kvstore.pb.ack_pb2 import AckHealth, Recovery
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.requests.context import ApiContext
from kvstore.snapshots.backup import labels_text
from raft import AckPolicy, AckState

ACK_POLICY: Final = "ack policy"
"""The prefix of each policy-related line in a member's status."""


def health(context: ApiContext) -> AckHealth:
    """Convert `raft.AckHealth` to its protobuf message, with member names in place of ids."""
    stats = context.replica.ack_stats.health
    if stats.is_met is not False:
        return AckHealth(is_met=stats.is_met)
    names = member_names(context)
    timeout_s = context.replica.acks.settings.policy.wait_timeout_ms / 1000
    slow = f"takes longer than {timeout_s:g} s to acknowledge a write"
    problems = sorted(
        (names.get(member, f"{member:x}"), slow if member in stats.slow else "is down, cut off or recovering")
        for member in stats.absent | stats.slow
    )
    reason = "; ".join(map(" ".join, problems)) or "the cluster lacks the required members"
    return AckHealth(is_met=False, blocked_by=[name for name, _ in problems], reason=reason)


def member_names(context: ApiContext) -> dict[int, str]:
    """Return each member's name, or its id if it has published none."""
    published = _published(context)
    return {i: (i in published and published[i].name) or f"{i:x}" for i in context.replica.members}


def pending_recovery(context: ApiContext) -> Recovery | None:
    """Return the recovery that awaits an operator's decision on the policy, if any."""
    if context.replica.acks.settings.policy.is_on:
        return None
    return undismissed_recovery(_published(context), context.recovery)


def undismissed_recovery(published: Mapping[int, PublishRequest], own: Recovery | None) -> Recovery | None:
    """Return the published recovery, falling back to `own`. Return None if an operator has dismissed it."""
    if any(record.has_dismissed_recovery for record in published.values()):
        return None
    return next((record.recovery for record in published.values() if record.HasField("recovery")), own)


def suspended_policy(context: ApiContext) -> str | None:
    """Return the policy suspended by a recovery, as `quorumlog ack set` flags, or None."""
    recovery = pending_recovery(context)
    return recovery.policy if recovery is not None and recovery.policy else None


def policy_to_back_up(policy: AckPolicy, undismissed: Recovery | None) -> str | None:
    """Return the `SnapshotSummary.ack_policy` for a cluster with this policy and recovery."""
    if policy.is_on or undismissed is None:
        return policy_flags(policy)
    return undismissed.policy or None


def current_backup_policy(context: ApiContext) -> str | None:
    return policy_to_back_up(context.replica.acks.settings.policy, pending_recovery(context))


def current_backup_labels(context: ApiContext) -> str:
    labelled = {i: member.labels for i, member in context.replica.members.items() if member.labels}
    names = member_names(context) if labelled else {}
    return labels_text({names[i]: labels for i, labels in labelled.items()})


def policy_flags(policy: AckPolicy) -> str:
    """Return the `quorumlog ack set` flags that give a new cluster this policy; empty if it is off."""
    if not policy.is_on:
        return ""
    defaults = _flags(AckPolicy())
    return " ".join(flag for flag in _flags(policy) if flag not in defaults)


def _flags(policy: AckPolicy) -> list[str]:
    required = policy.requirement
    return [
        f"--replicas {required.replicas}",
        *(f"--require {rule}" for rule in required.rules),
        f"--stage {required.stage.value}",
        "--count-learners" if required.counts_learners else "--no-count-learners",
        f"--wait-point {policy.wait_point.value}",
        f"--wait-timeout {policy.wait_timeout_ms}ms",
        f"--on-timeout {policy.on_timeout.value}",
        "--wait-no-replica" if policy.wait_no_replica else "--no-wait-no-replica",
        f"--recover-hold {policy.recover_hold_ms}ms",
    ]


def status_lines(context: ApiContext) -> Iterator[str]:
    state = context.replica.acks.settings.state
    if state is not AckState.SYNC:
        yield f"{ACK_POLICY} {state.value}"
    if reason := health(context).reason:
        yield f"{ACK_POLICY} unmet: {reason}"
    if suspended_policy(context):
        yield f"{ACK_POLICY} suspended by a recovery"


def _published(context: ApiContext) -> Mapping[int, PublishRequest]:
    return {} if context.store.is_lost else context.store.published_members()
