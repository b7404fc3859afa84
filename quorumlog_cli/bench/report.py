"""The output of `quorumlog bench`: a table that grows by a row with each measurement, or one JSON object."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any, Final

from quorumlog_cli.bench.conditions import MEMORY_FILE_SYSTEMS
from quorumlog_cli.bench.suite import Result, Settings

SCHEMA: Final = "quorumlog-bench-suite/1"

_ROW: Final = "{:<13}  {:>9}  {:>10}  {:>8}  {:>8}  {:>6}  {:>13}"
HEADER: Final = _ROW.format(
    "WORKLOAD", "IN FLIGHT", "REQUESTS/S", "P50 MS", "P99 MS", "ERRORS", "GENERATOR CPU"
)


def introduction(settings: Settings, conditions: dict[str, Any]) -> list[str]:
    """Return the lines above the table: what is measured, and on which machine."""
    disk = conditions["disk"]
    return [
        f"cluster: {_plural(settings.nodes, 'temporary node')} on loopback, {settings.value_bytes:,}-byte "
        f"values, {settings.duration_s:g} s per row",
        f"machine: {_plural(conditions['cores'], 'core')} ({conditions['cpu']}), load average "
        f"{conditions['load_before'][0]:.1f}, Python {conditions['versions']['python']}",
        f"disk:    {disk['file_system']}, median fsync {disk['sync_us']['p50'] / 1000:.2f} ms",
    ]


def row(result: Result) -> str:
    """Return a row of the table. A star marks it if the load generator was the bottleneck."""
    latencies = result.latencies
    percentiles = (f"{latencies.quantile(q) / 1000:,.1f}" if latencies.count else "-" for q in (0.5, 0.99))
    cells = (
        f"{result.throughput_per_s:,.0f}",
        *percentiles,
        result.errors.total(),
        f"{result.driver_cores:.0%}",
    )
    return _ROW.format(*result.step, *cells) + (" *" if result.is_driver_bound else "")


def notes(settings: Settings, results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines below the table, which say how to read it."""
    yield "A put is acknowledged when a majority of the nodes has synced it to disk. Gets are linearizable."
    if settings.nodes > 1:
        yield "A semi-sync put is acknowledged when every node has synced it."
    yield "A saga has two steps, which call a service that does no work."
    yield "The nodes and the load generator share this machine's CPUs (100% is one core)."
    if any(result.is_driver_bound for result in results):
        yield "* The load generator was saturated or busier than any node, and so probably the bottleneck."


def warnings(conditions: dict[str, Any], results: Sequence[Result], why_grpcio: str | None) -> Iterator[str]:
    """Yield the reasons not to trust the figures. `why_grpcio` is `ngrpc.WHY_GRPCIO`."""
    file_system = conditions["disk"]["file_system"]
    if file_system in MEMORY_FILE_SYSTEMS:
        yield (
            f"the data is in memory ({file_system}), not on a disk, so writes look faster than they are. "
            "Choose a directory on a disk with --directory"
        )
    if why_grpcio:
        yield f"gRPC runs on grpcio, which is several times slower than the built-in ngrpc: {why_grpcio}"
    for result in results:
        at = f"{result.step.workload}, {result.step.in_flight} in flight"
        for reason, count in result.errors.items():
            yield f"{at}: {count:,} failed: {reason}"
        if not result.ok:
            yield f"{at}: no request succeeded within the measured time"


def as_json(
    settings: Settings, conditions: dict[str, Any], results: Sequence[Result], warned: Sequence[str]
) -> dict[str, Any]:
    """Return the whole report. The names are API: bench/README.md documents them."""
    runs = [
        {
            **result.step._asdict(),
            "seconds": round(result.seconds, 3),
            "ok": result.ok,
            "throughput_per_s": round(result.throughput_per_s, 1),
            "latency_us": result.latencies.summary(),
            "errors": dict(result.errors),
            "server_cores": [round(cores, 2) for cores in result.server_cores],
            "driver_cores": round(result.driver_cores, 2),
            "driver_bound": result.is_driver_bound,
        }
        for result in results
    ]
    return {
        "schema": SCHEMA,
        "conditions": conditions,
        "settings": asdict(settings),
        "runs": runs,
        "warnings": list(warned),
    }


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
