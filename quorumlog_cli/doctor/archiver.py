"""Diagnoses the continuous backup, from what its archiver has told the members."""

import time
from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog_cli.console.format import duration
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import Observation
from quorumlog_server.files import last_archived
from quorumlog_server.monitoring import ARCHIVED_METRIC, ARCHIVER_REFUSED_METRIC

SILENT_S: Final = 60
"""An archiver reports ten times a second, except while it catches up."""
REFUSAL_S: Final = 600
"""How long a refusal counts. An archiver exits after one, and Kubernetes restarts it within five minutes."""


def diagnose_archiver(members: Mapping[str, Observation]) -> Iterator[Finding]:
    """Report an archiver that refuses this cluster, or has fallen silent. `members` is keyed by name."""
    archived, refused = _ages_s(members, ARCHIVED_METRIC), _ages_s(members, ARCHIVER_REFUSED_METRIC)
    if min(refused.values(), default=REFUSAL_S) < min([*archived.values(), REFUSAL_S]):
        yield Finding(
            "",
            "the archiver refuses this cluster, since its archive is of another one. Nothing is backed up",
            "If this cluster has lost its data, stop its clients, and restore it from the archive. If it is "
            "meant to be new, move the archive's files away, and restart the archiver.",
            Section.RESTORE,
        )
    elif archived and (silent_s := min(archived.values())) > SILENT_S:
        yield Finding(
            "",
            f"the archiver has been silent or behind for {duration(silent_s)}. New writes are not backed up",
            "See its log, and check that it runs and has these members' addresses. If you have retired it, "
            f"delete the file {last_archived.NAME} in the data directory of {', '.join(archived)}.",
            Section.ARCHIVER,
        )


def _ages_s(members: Mapping[str, Observation], metric: str) -> dict[str, float]:
    """Return the age of a timestamp at each member that has one, by that member's clock."""
    return {
        name: time.time() + (observed.clock_ahead_s or 0) - unix_s
        for name, observed in members.items()
        if (unix_s := observed.metrics.get(metric))
    }
