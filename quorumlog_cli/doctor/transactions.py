"""Diagnoses the distributed transactions of a running cluster."""

from __future__ import annotations

from collections.abc import Iterator

from quorumlog_cli.doctor.facts import Facts
from quorumlog_cli.doctor.findings import Finding, Section
from quorumlog_cli.doctor.workers import diagnose_workers

FAILING_S = 300.0
"""Once a service has been failing for this long, the transactions that wait for it need attention."""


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
