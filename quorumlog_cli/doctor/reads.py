"""Makes a linearizable read at each member. A member that applies nothing may still report a good status."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvstore.client import (
    AckStatus,
    AuthenticationFailed,
    Client,
    ClientError,
    MemberStatus,
    PermissionDenied,
)
from quorumlog_cli.doctor.facts import Observation
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.metrics import samples

HEALTH_CHECK: Final = "etcd_server_healthcheck"


async def try_read(client: Client, endpoint: str, status: MemberStatus, metrics: str) -> str:
    """Return why a linearizable read fails at `endpoint`; "" if it succeeds, or would prove nothing.

    It reads the member list, which needs no permission for any key. A learner refuses such reads of clients,
    but has made one itself to answer the request for its `metrics`.
    """
    if not status.leader:  # which has findings of its own
        return ""
    if status.is_learner:
        failed = [each.labels["name"] for each in samples(metrics, HEALTH_CHECK, "name") if not each.value]
        return "its health check got no result in time" if "linearizable_read" in failed else ""
    try:
        async with client.elsewhere([endpoint]) as member:
            await member.member_list(linearizable=True)
    except (AuthenticationFailed, PermissionDenied):
        return ""
    except ClientError as error:
        return error.message
    return ""


def diagnose_read(name: str, seen: Observation, acks: AckStatus | None) -> Iterator[Finding]:
    if seen.status is None or not seen.read_failure:
        return
    advice = (
        "Check again in 10 seconds: it may be catching up, or an election may be under way. If nothing "
        "changes, see its log, check its disk, and restart it."
    )
    section = None
    if acks and acks.health and acks.health.is_met is False and acks.settings.wait_point == "before_apply":
        advice = "Meet or relax the ack policy first: with `before_apply`, reads may wait for it too."
        section = Section.ACKS
    what = f"fails a linearizable read: {seen.read_failure}"
    yield Finding(name, what, advice, section, is_urgent=not seen.status.is_learner)
