"""Diagnoses the distributed transactions of a running cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from quorumlog_cli.doctor.facts import Facts
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.workers import diagnose_workers

FAILING_S = 300.0
"""Once a service has been failing for this long, the transactions that wait for it need attention."""


def diagnose_closed(metrics: Mapping[str, Mapping[str, float]]) -> Iterator[Finding]:
    """Yield a finding for the members whose coordinator lacks a token file. `metrics` are by member."""
    closed = {name: each for name, each in metrics.items() if each.get("quorumlog_coordinator_closed")}
    if closed:
        yield Finding(
            ", ".join(closed),
            "the coordinator refuses its clients: the store requires a login or client certificates, and "
            "there is no token file",
            "Give your services tokens, and restart with --coordinator-token-file. If you use only the "
            "store: --listen-coordinator-urls none",
            Section.TOKENS,
            is_urgent=any(each.get("quorumlog_transactions_unfinished") for each in closed.values()),
        )


def diagnose_transactions(facts: Facts) -> Iterator[Finding]:
    if not facts.may_read_records:
        yield Finding(
            "",
            "distributed transactions were not fully examined: this user may not read their records",
            "To examine them: quorumlog doctor --user root",
            is_urgent=False,
        )
    if facts.is_paused:
        yield Finding(
            "",
            "distributed transactions are paused, since they came from a backup",
            "Once no other copy of this cluster runs: quorumlog tx resume",
            Section.TRANSACTIONS,
        )
        return  # anything else would describe the time of the backup
    for service in facts.failing:
        waiting = f", and {service.waiting:,} transactions wait for it" if service.waiting else ""
        yield Finding(
            service.address,
            f"distributed transactions cannot call it: {service.reason}. It has failed for "
            f"{_duration(service.for_s)}{waiting}",
            "Repair that service. The coordinator keeps retrying with backoff; to retry now: quorumlog tx "
            "retry --attention",
            Section.TRANSACTIONS,
            is_urgent=service.for_s >= FAILING_S,
        )
    yield from diagnose_workers(facts)
    counted = [int(seen.metrics.get("quorumlog_transactions_attention", 0)) for seen in facts.seen]
    if attention := max(facts.attention, *counted, 0):
        yield Finding(
            "",
            f"{attention:,} distributed {'transaction needs' if attention == 1 else 'transactions need'}"
            " attention",
            "List them, with the reasons: quorumlog tx list --attention",
            Section.TRANSACTIONS,
        )


def _duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes" if seconds >= 120 else f"{seconds:.0f} seconds"
