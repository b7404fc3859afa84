"""The output of `quorumlog bench`: a table of results and tables of differences, or one JSON object."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from itertools import groupby
from typing import Any, Final

from quorumlog_cli.bench.conditions import MEMORY_FILE_SYSTEMS
from quorumlog_cli.bench.plan import Settings, Step
from quorumlog_cli.bench.results import ROUNDS_MIN, Change, Result, Row, compare
from quorumlog_server.compiled import local_remedy

SCHEMA: Final = "quorumlog-bench-suite/1"
GRPCIO_SLOWDOWN: Final = 5
"""How much lower the rate of puts is without the compiled modules. docs/benchmarks.md has the figures."""
BUSY_SHARE: Final = 0.25
"""The share of the CPUs that other programs may use. It leaves room for the kernel's work on our behalf."""

_ROW: Final = "{:<13}  {:>9}  {:>10}  {:>16}  {:>7}  {:>7}  {:>6}  {:>13}"
HEADER: Final = _ROW.format(
    "WORKLOAD", "IN FLIGHT", "REQUESTS/S", "RANGE OF ROUNDS", "P50 MS", "P99 MS", "ERRORS", "GENERATOR CPU"
)
_DIFFERENCE: Final = "{:<13}  {:>9}  {:<34}  {}"


def introduction(settings: Settings, conditions: dict[str, Any]) -> list[str]:
    """Return the lines above the table: what is measured, and on which machine."""
    disk = conditions["disk"]
    links = f", every link delayed by {settings.link_delay_ms} ms each way" if settings.link_delay_ms else ""
    return [
        f"cluster: {', '.join(map(str, settings.topologies))}; temporary, on loopback{links}",
        f"load:    {settings.value_bytes:,}-byte values, {_plural(settings.rounds, 'round')} of "
        f"{round(settings.round_s, 3):g} s per row",
        f"machine: {_plural(conditions['cores'], 'core')} ({conditions['cpu']}), load average "
        f"{conditions['load_before'][0]:.1f}, Python {conditions['versions']['python']}",
        f"disk:    {disk['file_system']}, median fsync {disk['sync_us']['p50'] / 1000:.2f} ms",
    ]


def first_round_heading(settings: Settings) -> str:
    more = " The table of all rounds follows." if settings.rounds > 1 else ""
    return f"Round 1 of {settings.rounds}.{more}"


def first_result(settings: Settings, step: Step, result: Result) -> str:
    """Return the line that is shown as soon as a step has been measured once."""
    width = max(len(str(each)) for each in settings.steps)
    figures = [f"{result.throughput_per_s:>7,.0f} requests/s"]
    if result.latencies.count:
        figures.append(f"p50 {result.p50_ms:,.1f} ms")
    if result.errors:
        figures.append(_plural(result.errors.total(), "error"))
    return f"  {step!s:<{width}}  {', '.join(figures)}"


def table(settings: Settings, rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines below HEADER. If there are several clusters or targets, each gets a heading."""
    for heading, group in groupby(rows, lambda row: row.step.heading):
        if len(settings.headings) > 1:
            yield from ("", f"{heading}:")
        yield from map(_format_row, group)


def _format_row(row: Row) -> str:
    total, latencies = row.total, row.total.latencies
    rates = [result.throughput_per_s for result in row.rounds]
    cells = (
        f"{total.throughput_per_s:,.0f}",
        f"{min(rates):,.0f} to {max(rates):,.0f}" if len(rates) > 1 else "-",
        *(f"{latencies.quantile(q) / 1000:,.1f}" if latencies.count else "-" for q in (0.5, 0.99)),
        total.errors.total(),
        f"{total.driver_cores:.0%}",
    )
    return _ROW.format(row.step.workload, row.step.in_flight, *cells) + _star(row)


def _star(*rows: Row) -> str:
    """Return a mark if the load generator was the bottleneck in any of the rows."""
    return " *" if any(row.total.is_driver_bound for row in rows) else ""


def differences(rows: Sequence[Row]) -> Iterator[str]:
    """Yield a table for each kind of comparison, and then the rule for distinguishing changes from noise."""
    if not (comparisons := compare(rows)):
        return
    if len(rows[0].rounds) < ROUNDS_MIN:
        yield from ("", f"The rows are not compared: estimating the noise takes {ROUNDS_MIN} or more rounds.")
        return
    for title, group in groupby(comparisons, lambda pair: pair.title):
        yield from ("", f"{title}:", _DIFFERENCE.format("WORKLOAD", "IN FLIGHT", "REQUESTS/S", "P50 LATENCY"))
        for pair in group:
            step = pair.row.step
            cells = (_change(pair.throughput, "{:+,.1%}"), _change(pair.p50_ms, "{:+,.2f}", " ms"))
            yield _DIFFERENCE.format(step.workload, step.in_flight, *cells) + _star(pair.row, pair.baseline)
    yield ""
    yield "In parentheses is the 99% confidence interval of the change, from a paired t-test over the rounds."
    yield '"Within noise" means that it includes zero. To detect smaller changes, raise --rounds.'


def _change(change: Change | None, number: str, unit: str = "") -> str:
    """Describe a change, with `number` as the format. Its mean is shown only if it is significant."""
    if change is None:
        return "unknown (a round failed)"
    mean, low, high = map(number.format, change)
    return f"{mean + unit if change.is_significant else 'within noise'} ({low} to {high}{unit})"


def notes(settings: Settings) -> Iterator[str]:
    """Yield the notes below the tables, which explain what was measured."""
    workloads = {step.workload for step in settings.steps}
    yield "IN FLIGHT counts concurrent requests. P50 is the median latency, and P99 the 99th percentile."
    yield "A put is acknowledged when a majority of the nodes has synced it to disk. A get is never stale."
    if "semi-sync put" in workloads:
        yield "A semi-sync put is acknowledged when every node has synced it."
    if "saga" in workloads:
        yield "A saga has two steps, which call a service that does no work."
    if delay_ms := settings.delay_ms:
        yield f"The node that is {delay_ms} ms away is a follower. A round trip takes {2 * delay_ms} ms."
    if link_ms := settings.link_delay_ms:
        yield f"A round trip between any two nodes takes {2 * link_ms} ms. Clients have no delay."


def caveats(rows: Sequence[Row], warnings: Sequence[str]) -> Iterator[str]:
    """Yield the lines that must accompany the figures, as text or as a chart."""
    yield "The nodes and the load generator share this machine's CPUs (100% is one core)."
    if len({row.step.topology.nodes for row in rows}) > 1:
        yield "Additional nodes compete for these CPUs and for one disk. On separate machines they do not."
    if _star(*rows):
        yield "* The load generator was saturated or busier than any node, and so probably the bottleneck."
    yield from warning_lines(warnings)


def warning_lines(warnings: Sequence[str]) -> list[str]:
    return [f"WARNING: {warning}" for warning in warnings]


def setup_warnings(conditions: dict[str, Any], why_grpcio: str | None) -> Iterator[str]:
    """Yield warnings about the setup that make the figures unreliable.

    `why_grpcio` is `ngrpc.WHY_GRPCIO`.
    """
    file_system = conditions["disk"]["file_system"]
    if file_system in MEMORY_FILE_SYSTEMS:
        yield (
            f"the data is in memory ({file_system}), not on a disk, so writes look faster than they are. "
            "Choose a directory on a disk with --directory"
        )
    if why_grpcio:
        yield (
            f"gRPC runs on grpcio, not on the compiled ngrpc ({why_grpcio}). Under load, puts are about "
            f"{GRPCIO_SLOWDOWN} times slower. {local_remedy()}"
        )


def busy_warnings(foreign_cores: float, cores: int) -> Iterator[str]:
    """Yield a warning if other programs have taken much of the machine."""
    if foreign_cores > BUSY_SHARE * cores:
        yield (
            f"the machine is busy: other programs used {foreign_cores:.1f} of its {_plural(cores, 'core')}. "
            "That lowers the figures, and hides differences. Run the benchmark again when it is idle"
        )


def run_warnings(settings: Settings, rows: Sequence[Row]) -> Iterator[str]:
    """Yield warnings about the completed run that make the figures unreliable."""
    if settings.duration_s < (needed_s := settings.shortest_duration_s):
        yield f"with this delay, such short rounds make throughput inaccurate. Use --duration {needed_s:g}s"
    elif any(row.total.p50_ms / 1000 > settings.round_s / 2 for row in rows):
        yield "some requests take over half a round, which makes throughput inaccurate. Raise --duration"
    for row in rows:
        for reason, count in row.total.errors.items():
            yield f"{row.step}: {count:,} failed: {reason}"
        if empty := sum(result.is_empty for result in row.rounds):
            yield f"{row.step}: no request succeeded within the measured time of {_plural(empty, 'round')}"


def as_json(
    settings: Settings, conditions: dict[str, Any], rows: Sequence[Row], warnings: Sequence[str]
) -> dict[str, Any]:
    """Return the whole report. The field names are a public interface: bench/README.md documents them."""
    runs = [
        {**_step_json(row.step), **_result_json(row.total), "rounds": list(map(_result_json, row.rounds))}
        for row in rows
    ]
    comparisons = [
        {
            "run": _step_json(comparison.row.step),
            "baseline": _step_json(comparison.baseline.step),
            "throughput_change": _change_json(comparison.throughput),
            "p50_change_ms": _change_json(comparison.p50_ms),
        }
        for comparison in compare(rows)
    ]
    return {
        "schema": SCHEMA,
        "conditions": conditions,
        "settings": {"nodes": settings.sizes[0], **_without_none(asdict(settings))},
        "runs": runs,
        "comparisons": comparisons,
        "warnings": list(warnings),
    }


def _step_json(step: Step) -> dict[str, Any]:
    fields = {"workload": step.workload, "in_flight": step.in_flight, **step.topology._asdict()}
    return _without_none({**fields, "target": step.target})


def _without_none(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _result_json(result: Result) -> dict[str, Any]:
    return {
        "seconds": round(result.seconds, 3),
        "ok": result.ok,
        "throughput_per_s": round(result.throughput_per_s, 1),
        "latency_us": result.latencies.summary(),
        "errors": dict(result.errors),
        "server_cores": [round(cores, 2) for cores in result.server_cores],
        "driver_cores": round(result.driver_cores, 2),
        "driver_bound": result.is_driver_bound,
    }


def _change_json(change: Change | None) -> dict[str, Any] | None:
    if change is None:
        return None
    bounds = {name: round(value, 4) for name, value in change._asdict().items()}
    return {**bounds, "significant": change.is_significant}


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
