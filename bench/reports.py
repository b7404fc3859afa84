"""Turns figures into reports: text tables, ratios between systems, and JSON files."""

import json
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench.figures import Figures
from quorumlog_cli.bench.histogram import PERCENTILES

Report = dict[str, Any]


def table(all_figures: Sequence[Figures]) -> str:
    """Return the figures as a text table, with remarks below it."""
    latency_names = ("mean", *PERCENTILES, "max")
    rows = [["driver", "workload", "load", "ok/s", *latency_names, "errors", "unknown", "driver cores"]]
    remarks = []
    for figures in all_figures:
        summary = figures.summary()
        rows.append(
            [
                figures.driver,
                summary["workload"],
                figures.options.load,
                f"{figures.throughput:,.0f}",
                *_milliseconds(summary, latency_names),
                str(figures.tally.errors.total()),
                str(figures.tally.unknown.total()),
                f"{figures.driver_cores:.2f}",
            ]
        )
        if len(summary["by_op"]) > 1:
            for op, one in summary["by_op"].items():
                per_s = f"{one['throughput_per_s']:,.0f}"
                rows.append(["", op, "", per_s, *_milliseconds(one, latency_names), "", "", ""])
        remarks += _remarks(figures, summary)
    return "\n".join([columns(rows), "latencies in ms, of successful requests", *remarks])


def _milliseconds(summary: dict[str, Any], names: Sequence[str]) -> list[str]:
    return [f"{summary['latency_us'][name] / 1000:.2f}" for name in names]


def _remarks(figures: Figures, summary: dict[str, Any]) -> list[str]:
    at = f"{summary['workload']}, {figures.options.load}"
    remarks = []
    for kind, reasons in (
        ("errors", figures.tally.errors),
        ("unknown outcome", figures.tally.unknown),
        ("failed in the warm-up", figures.tally.warmup_failures),
    ):
        remarks += [f"{at}: {count} {kind}: {reason}" for reason, count in reasons.items()]
    if not figures.tally.ok_total:
        remarks.append(f"{at}: nothing succeeded")
    if figures.is_driver_bound:
        remarks.append(
            f"{at}: the driver kept {figures.driver_cores:.2f} of {figures.driver_cores_max:g} cores "
            f"busy: it may be the bottleneck"
        )
    lag = summary["lag_us"]
    if lag:
        late = ", ".join(f"{name} {lag[name] / 1000:.2f} ms" for name in ("p50", "p99", "max"))
        remarks.append(f"{at}: sent later than due by {late}; this is part of the latencies above")
    return remarks


def ratios(rounds: Sequence[dict[str, Any]], ours: str, peer: str) -> dict[str, Any]:
    """Return the `ratio` of our throughput and latencies to the peer's."""
    return {
        "throughput": ratio(rounds, ours, peer, lambda figures: figures["throughput_per_s"]),
        "p50": ratio(rounds, ours, peer, lambda figures: max(1, figures["latency_us"]["p50"])),
        "p99": ratio(rounds, ours, peer, lambda figures: max(1, figures["latency_us"]["p99"])),
    }


def ratio(
    rounds: Sequence[dict[str, Any]], dividend: str, divisor: str, figure: Callable[[dict[str, Any]], float]
) -> dict[str, float] | None:
    """Divide one system's figure by another's in each round. Return median, min and max, or None if no round
    has results for both."""
    pairs = [(one["figures"].get(dividend), one["figures"].get(divisor)) for one in rounds]
    values = [figure(a) / figure(b) for a, b in pairs if a and b and a["ok"] and b["ok"]]
    if not values:
        return None
    return {
        "median": round(statistics.median(values), 3),
        "min": round(min(values), 3),
        "max": round(max(values), 3),
    }


def markdown(rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose first row is the header, and whose columns after the first hold numbers."""
    header, *body = rows
    alignment = ["---", *["--:"] * (len(header) - 1)]
    widths = [max(map(len, column)) for column in zip(alignment, *rows, strict=True)]
    padded = (
        [row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:], strict=False)]
        for row in (header, alignment, *body)
    )
    return "\n".join(f"| {' | '.join(row)} |" for row in padded)


def columns(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return "\n".join(
        "  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows
    )


def write_json(report: Report, target: str) -> None:
    """Write the report to a file, or to standard output if `target` is "-"."""
    text = json.dumps(report, indent=2)
    if target == "-":
        print(text)
    else:
        Path(target).write_text(text + "\n", encoding="utf-8")


def describe_conditions(report: dict[str, Any]) -> str:
    disk, versions = report["disk"], report["versions"]
    lines = [
        f"{report['date']}, {report['elapsed_s']:g} s; {report['kernel']}; "
        f"{report['cores']} x {report['cpu']}, {report['memory_mib']:,} MiB",
        f"load average before {_spaced(report['load_before'])}, after {_spaced(report['load_after'])}",
    ]
    if disk:
        sync_ms = [f"{name} {disk['sync_us'][name] / 1000:.2f} ms" for name in ("p50", "p99", "max")]
        lines.append(
            f"data on {disk['file_system']} ({disk['mount_options']}); "
            f"fdatasync of {disk['sync_bytes']} bytes: {', '.join(sync_ms)}"
        )
    lines.append(", ".join(f"{name} {version}" for name, version in versions.items() if version))
    lines.append(f"interpreter: {report['interpreter']}")
    return "\n".join(lines)


def _spaced(numbers: list[float]) -> str:
    return " ".join(f"{number:g}" for number in numbers)
