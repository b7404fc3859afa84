"""Finds the workflow functions that no worker serves."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from coordinator.storage.workflows import RunState
from quorumlog_cli.doctor.facts import Facts, Unserved
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.metrics import samples
from quorumlog_server.monitoring.transactions import FUNCTION_WORKERS, UNFINISHED

SERVICES_MAX: Final = 10
FUNCTIONS_MAX: Final = 5
"""The most that are named: services in all, and functions of each."""


def reported_unserved(metrics: str) -> list[Unserved]:
    """Return the functions for which a member's metrics have no worker."""
    counts = {
        (each.labels["service"], each.labels["function"], each.labels["state"]): int(each.value)
        for each in samples(metrics, UNFINISHED, "service", "function", "state")
    }
    found = []
    for each in samples(metrics, FUNCTION_WORKERS, "service", "function"):
        if not each.value:
            name = each.labels["service"], each.labels["function"]
            numbers = {state: counts.get((*name, state), 0) for state in RunState}
            found.append(Unserved(*name, numbers[RunState.QUEUED], sum(numbers.values())))
    return found


def diagnose_workers(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for each service. A member without a leader gets no heartbeats, so it cannot tell."""
    informed = [seen for seen in facts.seen if seen.status and seen.status.leader]
    services: dict[str, list[Unserved]] = {}
    for each in next((seen.unserved for seen in informed if seen.unserved is not None), ()):
        services.setdefault(each.service, []).append(each)
    for service, functions in islice(services.items(), SERVICES_MAX):
        queued = sum(each.queued for each in functions)
        yield Finding(
            f"service {service}",
            f"no running worker defines {_names(functions)}. {_consequence(functions, queued)}",
            "Start a worker with that code. To see the workers and queues: "
            f"quorumlog tx functions --service {shlex.quote(service)}",
            Section.WORKERS,
            is_urgent=queued > 0,
        )


def _names(functions: Sequence[Unserved]) -> str:
    names = ", ".join(each.function or "its workflows" for each in functions[:FUNCTIONS_MAX])
    return names + (" and more" if len(functions) > FUNCTIONS_MAX else "")


def _consequence(functions: Sequence[Unserved], queued: int) -> str:
    if queued:
        return f"Workflows that are queued for a worker: {queued:,}"
    if unfinished := sum(each.unfinished for each in functions):
        return f"Workflows that will need a worker: {unfinished:,}"
    return "Until one does, its schedules start nothing"
