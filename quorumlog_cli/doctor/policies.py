"""Diagnoses the ack policy, and the automatic removal of dead voters (`--target-voters`)."""

import time
from collections.abc import Iterator
from typing import Final

from kvstore.client import AckHealth, AckStatus, Recovery
from quorumlog_cli.console.ack_options import state_for_people
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import ClusterState

TARGET_VOTERS_METRIC: Final = "quorumlog_target_voters"
LAST_REMOVAL_METRIC: Final = "quorumlog_dead_member_removed_timestamp_seconds"

RECENT_S: Final = 3600
"""The period during which a removal is reported."""


def diagnose_acks(status: AckStatus | None) -> Iterator[Finding]:
    """Report a recovery or an unmet policy. The members' status lines cover all other cases."""
    if status is None:
        return
    if status.recovery is not None:
        yield _recovery_finding(status.recovery)
    if status.health is not None and status.health.is_met is False:
        yield _unmet_policy_finding(status, status.health)
    elif state_for_people(status.state, status.settings.on_timeout) == "unmet":
        problem = "ack policy unmet: a write has timed out, and new ones are refused"
        yield Finding("", problem, "Find the members that lag: quorumlog ack show", Section.ACKS)


def _unmet_policy_finding(status: AckStatus, health: AckHealth) -> Finding:
    if status.settings.on_timeout == "degrade" and status.state != "degraded":
        wait_s = (status.settings.wait_timeout_ms or 0) / 1000
        effect = f"Writes still wait for the policy, for up to {wait_s:g} s"
    elif status.settings.on_timeout == "degrade":
        effect = "Writes fall back to a majority"
    elif status.settings.wait_point == "before_apply":
        effect = "Every write fails, and leases can neither be renewed nor expire"
    else:
        effect = "Every write is applied, but its client gets an error"
    state = state_for_people(status.state, status.settings.on_timeout)
    repair = f"Repair or replace {', '.join(health.blocked_by)}" if health.blocked_by else "Add such members"
    return Finding(
        "",
        f"ack policy {'degraded' if state == 'degraded' else 'unmet'}: {health.reason}. {effect}",
        f"{repair}, or relax the policy with `quorumlog ack set`. For each member's lag: quorumlog ack show",
        Section.ACKS,
    )


def _recovery_finding(recovery: Recovery) -> Finding:
    dismiss = "To continue without a policy: quorumlog ack set --off"
    if not recovery.policy:
        return Finding(
            "",
            f"this cluster was restored, and {recovery.report}",
            f"If the old cluster had a policy, set it again with `quorumlog ack set`. {dismiss}",
            Section.RESTORE,
            is_urgent=False,
        )
    return Finding(
        "",
        f"a recovery has made this cluster, and {recovery.report}",
        f"Once all members have their labels, run `quorumlog ack set {recovery.policy}`. {dismiss}",
        Section.WAY_BACK,
    )


def diagnose_voters(state: ClusterState) -> Iterator[Finding]:
    targets = {}
    for observed in state.observations:
        if observed.status is None or not observed.metrics:
            continue
        name = state.names.get(observed.status.header.member_id, observed.endpoint)
        targets[name] = int(observed.metrics.get(TARGET_VOTERS_METRIC, 0))
        ago_s = time.time() + (observed.clock_ahead_s or 0) - observed.metrics.get(LAST_REMOVAL_METRIC, 0)
        if targets[name] and ago_s < RECENT_S:
            yield _finding(
                f"{name} removed a dead member {max(ago_s, 0) / 60:.0f} min ago, in favour of a new one",
                "Its log says which. Remove that member's address from your clients' settings. If it was "
                "only restarting, raise --dead-voter-timeout. If its machine must never return: quorumlog "
                "member remove NAME",
            )
    voters, target = sum(not member.is_learner for member in state.members), max(targets.values(), default=0)
    if len(set(targets.values())) > 1:
        listed = ", ".join(f"{name} {value or 'none'}" for name, value in targets.items())
        yield _finding(
            f"members have different --target-voters: {listed}",
            "Set the same value on all members. The leader's value applies.",
        )
    elif 0 < target < voters:
        yield _finding(
            f"there are {voters} voters, but --target-voters is {target}: one that stays down is removed",
            "Remove a member, or raise the setting. If a dead voter is not removed, the leader's log says "
            "why: the ack policy may need its labels.",
        )


def _finding(problem: str, advice: str) -> Finding:
    return Finding("", problem, advice, Section.DEAD_VOTERS, is_urgent=False)
