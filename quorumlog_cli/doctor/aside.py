"""Finds members that have stopped serving, or had to before."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from quorumlog_cli.doctor.facts import Observation
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.metrics import samples
from quorumlog_server.monitoring.unready import ASIDE_METRIC, STEPS_METRIC, Cause

_MAKE_ROOM = (
    "Remove other files from its disk, or enlarge it. Or free space with `quorumlog compact`. It then "
    "returns by itself.",
    Section.ASIDE,
)
ADVICE: Mapping[Cause, tuple[str, Section]] = {
    Cause.FULL_DISK: _MAKE_ROOM,
    Cause.NO_ROOM_FOR_SNAPSHOT: _MAKE_ROOM,
    Cause.UNUSABLE_DIRECTORY: (
        "It does so by itself within seconds, if the others have a majority. One that was removed as dead "
        "waits until they need a voter. Its log and /readyz say what it waits for. Keep the directory until "
        "then.",
        Section.REJOINING,
    ),
}


def reported_cause(metrics: str) -> Cause | None:
    """Return why a member has stopped serving, by its metrics; None if it has not."""
    reported = {each.labels["cause"] for each in samples(metrics, ASIDE_METRIC, "cause") if each.value}
    return next((cause for cause in Cause if cause.value in reported), None)


def diagnose_aside(name: str, seen: Observation) -> Iterator[Finding]:
    if seen.aside is not None:
        yield Finding(name, f"has stepped aside: {seen.aside.text}", *ADVICE[seen.aside])
    elif steps := seen.metrics.get(f"{STEPS_METRIC}_total"):
        yield Finding(
            name,
            f"has stepped aside {'once' if steps == 1 else f'{steps:.0f} times'} since it started",
            "Its log says why. If it ran out of space or found damaged data, check its disk. If the leader "
            "had removed it, as a dead voter or a spare, there is nothing to do.",
            Section.ASIDE,
            is_urgent=False,
        )
