"""Diagnoses the ack policy, from what a member reports about it (kvstore.server.services.ack_status)."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.client import AckHealth, AckStatus, Recovery
from quorumlog_cli.doctor.findings import Finding, Section


def diagnose_acks(status: AckStatus | None) -> Iterator[Finding]:
    """Explain a recovery or an unmet policy. Otherwise the members' status lines say all there is."""
    if status is None:
        return
    if status.recovery is not None:
        yield _recovered(status.recovery)
    if status.health is not None and status.health.is_met is False:
        yield _unmet(status, status.health)


def _unmet(status: AckStatus, health: AckHealth) -> Finding:
    if status.settings.on_timeout == "degrade":
        effect = "Writes fall back to a majority"
    elif status.settings.wait_point == "before_apply":
        effect = "Every write fails, and leases can neither be renewed nor expire"
    else:
        effect = "Every write is applied, but its client gets an error"
    repair = f"Repair or replace {', '.join(health.blocked_by)}" if health.blocked_by else "Add such members"
    return Finding(
        "",
        f"ack policy {'degraded' if status.state == 'degraded' else 'unmet'}: {health.reason}. {effect}",
        f"{repair}, or relax the policy with `quorumlog ack set`. For each member's lag: quorumlog ack show",
        Section.ACKS,
    )


def _recovered(recovery: Recovery) -> Finding:
    dismiss = "To go on without a policy: quorumlog ack set --off"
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
