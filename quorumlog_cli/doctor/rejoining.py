"""Reports the data that members have set aside, because their data directory was unusable."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_server.files import set_aside

_CLEAN_UP: Final = (
    "The member's log has the cause. If that was damage, check the disk. Once the cluster is healthy, delete "
    "what was set aside."
)


def diagnose_set_aside(metrics: Mapping[str, Mapping[str, float]]) -> Iterator[Finding]:
    """`metrics`: those of each member, by its name."""
    for name, values in metrics.items():
        if count := values.get(set_aside.METRIC):
            what = f"has set unusable data aside, in its data directory ({count:.0f} of {set_aside.PREFIX}*)"
            yield Finding(name, what, _CLEAN_UP, Section.REJOINING, is_urgent=False)


def diagnose_kept(data_dir: str) -> Iterator[Finding]:
    """Yield what was set aside in a data directory."""
    for path in set_aside.directories(data_dir):
        if path.endswith(set_aside.UNFINISHED):
            what = "the member was interrupted while it set its unusable data aside"
            yield Finding(path, what, "Start it: it finishes that, and rejoins.", Section.REJOINING)
        else:
            what = "holds unusable data that the member has set aside"
            yield Finding(path, what, _CLEAN_UP, Section.REJOINING, is_urgent=False)
