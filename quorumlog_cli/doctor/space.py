"""Finds members that will soon run out of space, by their own forecast."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog_cli.doctor.facts import Observation
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.metrics import samples
from quorumlog_server.monitoring.forecast import DAY_S, DISK, HOUR_S, QUOTA, SPACE_LEFT_METRIC

SPACE_DAYS: Final = 14
"""Space that runs out sooner is mentioned."""

_MORE: Final = {DISK: "enlarge the disk", QUOTA: "raise --quota-backend-bytes"}


def reported_space_left(metrics: str) -> Mapping[str, float]:
    found = samples(metrics, SPACE_LEFT_METRIC, "limit")
    return {each.labels["limit"]: each.value for each in found if each.labels["limit"] in _MORE}


def diagnose_space(name: str, seen: Observation) -> Iterator[Finding]:
    for limit, left_s in seen.space_left_s.items():
        if left_s < SPACE_DAYS * DAY_S:
            yield Finding(
                name,
                f"at the present growth, its {limit} is full {_when(left_s)}",
                "Set --auto-compaction-retention if old versions are kept, or shorten it or "
                f"--coordinator-retention. Otherwise delete keys, or {_MORE[limit]}.",
                Section.SPACE_FORECAST,
                is_urgent=left_s < DAY_S,
            )


def _when(left_s: float) -> str:
    if left_s < 2 * HOUR_S:
        return "within two hours"
    return f"in {left_s / HOUR_S:.0f} hours" if left_s < 2 * DAY_S else f"in {left_s / DAY_S:.0f} days"
