"""Diagnoses the distributed transactions of a running cluster, and finds workflow functions without a
worker."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from coordinator.storage.workflows import RunState
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.observations import ClusterState, UnservedFunction, samples
from quorumlog_server.monitoring.transactions import FUNCTION_WORKERS, UNFINISHED

URGENT_AFTER_S = 300.0
"""Once a service has been failing for this long, the transactions that wait for it need attention."""
SERVICES_MAX: Final = 10
FUNCTIONS_MAX: Final = 5
"""The maximum numbers of services, and of functions per service, that are reported by name."""


def diagnose_missing_tokens(metrics: Mapping[str, Mapping[str, float]]) -> Iterator[Finding]:
    """Yield a finding for the members whose coordinator has no token file. `metrics` is keyed by member."""
    closed = {name: values for name, values in metrics.items() if values.get("quorumlog_coordinator_closed")}
    if closed:
        yield Finding(
            ", ".join(closed),
            "the coordinator refuses its clients: the store requires a login or client certificates, and "
            "there is no token file",
            "Give your services tokens, and restart with --coordinator-token-file. If you use only the "
            "store: --listen-coordinator-urls none",
            Section.TOKENS,
            is_urgent=any(values.get("quorumlog_transactions_unfinished") for values in closed.values()),
        )


def diagnose_transactions(state: ClusterState) -> Iterator[Finding]:
    if not state.may_read_records:
        yield Finding(
            "",
            "distributed transactions were not fully examined: this user may not read their records",
            "To examine them: quorumlog doctor --user root",
            is_urgent=False,
        )
    if state.is_paused:
        yield Finding(
            "",
            "distributed transactions are paused, since they came from a backup",
            "Once no other copy of this cluster is running: quorumlog tx resume",
            Section.TRANSACTIONS,
        )
        return  # further findings would describe the cluster as it was when the backup was taken
    for service in state.failing:
        waiting = f", and {service.waiting:,} transactions are waiting for it" if service.waiting else ""
        yield Finding(
            service.address,
            f"distributed transactions cannot call it: {service.reason}. It has been failing for "
            f"{_duration(service.duration_s)}{waiting}",
            "Repair that service. The coordinator keeps retrying with backoff; to retry now: quorumlog tx "
            "retry --attention",
            Section.TRANSACTIONS,
            is_urgent=service.duration_s >= URGENT_AFTER_S,
        )
    yield from diagnose_workers(state)
    counted = [
        int(observed.metrics.get("quorumlog_transactions_attention", 0)) for observed in state.observations
    ]
    if attention := max(state.attention, *counted, 0):
        yield Finding(
            "",
            f"{attention:,} distributed {'transaction needs' if attention == 1 else 'transactions need'}"
            " attention",
            "List them, with the reasons: quorumlog tx list --attention",
            Section.TRANSACTIONS,
        )


def _duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes" if seconds >= 120 else f"{seconds:.0f} seconds"


def parse_unserved(metrics: str) -> list[UnservedFunction]:
    """Return the functions that have no worker according to a member's metrics."""
    counts = {
        (sample.labels["service"], sample.labels["function"], sample.labels["state"]): int(sample.value)
        for sample in samples(metrics, UNFINISHED, "service", "function", "state")
    }
    unserved = []
    for sample in samples(metrics, FUNCTION_WORKERS, "service", "function"):
        if not sample.value:
            name = sample.labels["service"], sample.labels["function"]
            numbers = {state: counts.get((*name, state), 0) for state in RunState}
            unserved.append(UnservedFunction(*name, numbers[RunState.QUEUED], sum(numbers.values())))
    return unserved


def diagnose_workers(state: ClusterState) -> Iterator[Finding]:
    """Yield a finding for each service. Leaderless members are ignored: they receive no heartbeats."""
    with_leader = [observed for observed in state.observations if observed.status and observed.status.leader]
    services: dict[str, list[UnservedFunction]] = {}
    for function in next((member.unserved for member in with_leader if member.unserved is not None), ()):
        services.setdefault(function.service, []).append(function)
    for service, functions in islice(services.items(), SERVICES_MAX):
        queued = sum(function.queued for function in functions)
        yield Finding(
            f"service {service}",
            f"no running worker defines {_names(functions)}. {_consequence(functions, queued)}",
            "Start a worker with that code. To see the workers and queues: "
            f"quorumlog tx functions --service {shlex.quote(service)}",
            Section.WORKERS,
            is_urgent=queued > 0,
        )


def _names(functions: Sequence[UnservedFunction]) -> str:
    names = ", ".join(unserved.function or "its workflows" for unserved in functions[:FUNCTIONS_MAX])
    return names + (" and more" if len(functions) > FUNCTIONS_MAX else "")


def _consequence(functions: Sequence[UnservedFunction], queued: int) -> str:
    if queued:
        return f"Workflows that are queued for a worker: {queued:,}"
    if unfinished := sum(function.unfinished for function in functions):
        return f"Workflows that will need a worker: {unfinished:,}"
    return "Until one does, its schedules start nothing"
