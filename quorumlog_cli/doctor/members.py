"""Diagnoses individual members: stopped service, low space, failed reads and quarantined data."""

from collections.abc import Iterator, Mapping
from typing import Final

from kvstore.client import (
    AckStatus,
    AuthenticationFailed,
    Client,
    ClientError,
    MemberStatus,
    PermissionDenied,
)
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import Observation, samples
from quorumlog_server.files import set_aside
from quorumlog_server.monitoring.forecast import DAY_S, DISK, HOUR_S, QUOTA, SPACE_LEFT_METRIC
from quorumlog_server.monitoring.unready import ASIDE_METRIC, STEPS_METRIC, Cause

_FREE_SPACE = (
    "Remove other files from its disk, or enlarge it. Or free space with `quorumlog compact`. It then "
    "resumes automatically.",
    Section.ASIDE,
)
ADVICE: Mapping[Cause, tuple[str, Section]] = {
    Cause.FULL_DISK: _FREE_SPACE,
    Cause.NO_ROOM_FOR_SNAPSHOT: _FREE_SPACE,
    Cause.UNUSABLE_DIRECTORY: (
        "It rejoins automatically within seconds, if the others have a majority. A member removed as dead "
        "waits until they need a voter. Its log and /readyz say what it waits for. Keep the directory until "
        "then.",
        Section.REJOINING,
    ),
}
SPACE_DAYS: Final = 14
"""Space that will run out within this many days is reported."""

_SPACE_REMEDIES: Final = {DISK: "enlarge the disk", QUOTA: "raise --quota-backend-bytes"}
HEALTH_CHECK: Final = "etcd_server_healthcheck"
_QUARANTINE_ADVICE: Final = (
    "The member's log has the cause. If that was damage, check the disk. Once the cluster is healthy, delete "
    "what was set aside."
)


def parse_stop_cause(metrics: str) -> Cause | None:
    """Return why a member stopped serving according to its metrics, or None if it did not stop."""
    reported = {sample.labels["cause"] for sample in samples(metrics, ASIDE_METRIC, "cause") if sample.value}
    return next((cause for cause in Cause if cause.value in reported), None)


def diagnose_stopped(name: str, observed: Observation) -> Iterator[Finding]:
    if observed.stop_cause is not None:
        yield Finding(name, f"has stepped aside: {observed.stop_cause.text}", *ADVICE[observed.stop_cause])
    elif steps := observed.metrics.get(f"{STEPS_METRIC}_total"):
        yield Finding(
            name,
            f"has stepped aside {'once' if steps == 1 else f'{steps:.0f} times'} since it started",
            "Its log says why. If it ran out of space or found damaged data, check its disk. If the leader "
            "had removed it, as a dead voter or a spare, there is nothing to do.",
            Section.ASIDE,
            is_urgent=False,
        )


def parse_space_left(metrics: str) -> Mapping[str, float]:
    series = samples(metrics, SPACE_LEFT_METRIC, "limit")
    return {item.labels["limit"]: item.value for item in series if item.labels["limit"] in _SPACE_REMEDIES}


def diagnose_space(name: str, observed: Observation) -> Iterator[Finding]:
    for limit, left_s in observed.space_left_s.items():
        if left_s < SPACE_DAYS * DAY_S:
            yield Finding(
                name,
                f"at the current growth rate, its {limit} will be full {_describe_time_left(left_s)}",
                "Set --auto-compaction-retention if old versions are kept, or shorten it or "
                f"--coordinator-retention. Otherwise delete keys, or {_SPACE_REMEDIES[limit]}.",
                Section.SPACE_FORECAST,
                is_urgent=left_s < DAY_S,
            )


def _describe_time_left(left_s: float) -> str:
    if left_s < 2 * HOUR_S:
        return "within two hours"
    return f"in {left_s / HOUR_S:.0f} hours" if left_s < 2 * DAY_S else f"in {left_s / DAY_S:.0f} days"


async def try_read(client: Client, endpoint: str, status: MemberStatus, metrics: str) -> str | None:
    """Try a linearizable read at `endpoint`. Return the error, or None if it succeeds or is inconclusive.

    A member that applies nothing may still report a healthy status. The probe reads the member list, which
    needs no key permissions. A learner rejects linearizable reads from clients, but performs one internally
    when it serves its `metrics`.
    """
    if not status.leader:  # reported separately
        return None
    if status.is_learner:
        failed = [check.labels["name"] for check in samples(metrics, HEALTH_CHECK, "name") if not check.value]
        return "its health check timed out" if "linearizable_read" in failed else None
    try:
        async with client.elsewhere([endpoint]) as member:
            await member.member_list(linearizable=True)
    except AuthenticationFailed, PermissionDenied:
        return None
    except ClientError as error:
        return error.message
    return None


def diagnose_read(name: str, observed: Observation, acks: AckStatus | None) -> Iterator[Finding]:
    if observed.status is None or not observed.read_failure:
        return
    advice = (
        "Check again in 10 seconds: it may be catching up, or an election may be under way. If nothing "
        "changes, see its log, check its disk, and restart it."
    )
    section = None
    if acks and acks.health and acks.health.is_met is False and acks.settings.wait_point == "before_apply":
        advice = "Meet or relax the ack policy first: with `before_apply`, reads may wait for it too."
        section = Section.ACKS
    problem = f"fails a linearizable read: {observed.read_failure}"
    yield Finding(name, problem, advice, section, is_urgent=not observed.status.is_learner)


def diagnose_quarantine(metrics: Mapping[str, Mapping[str, float]]) -> Iterator[Finding]:
    """Yield the members that have quarantined unusable data. `metrics` is keyed by member name."""
    for name, values in metrics.items():
        if count := values.get(set_aside.METRIC):
            what = f"has set unusable data aside, in its data directory ({count:.0f} of {set_aside.PREFIX}*)"
            yield Finding(name, what, _QUARANTINE_ADVICE, Section.REJOINING, is_urgent=False)


def diagnose_quarantine_dirs(data_dir: str) -> Iterator[Finding]:
    """Yield a finding for each quarantined directory in `data_dir`."""
    for path in set_aside.directories(data_dir):
        if path.endswith(set_aside.UNFINISHED):
            problem = "the member was interrupted while it set its unusable data aside"
            yield Finding(path, problem, "Start it: it will finish that and rejoin.", Section.REJOINING)
        else:
            problem = "holds unusable data that the member has set aside"
            yield Finding(path, problem, _QUARANTINE_ADVICE, Section.REJOINING, is_urgent=False)
