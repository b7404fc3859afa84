"""Turns figures into reports: tables for people, ratios between systems, and JSON files."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorumlog_cli.bench.figures import Figures
from quorumlog_cli.bench.histogram import PERCENTILES


def table(all_figures: Sequence[Figures]) -> str:
    """Return the figures as a table for people, with the notes below it."""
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
    return remarks + [f"{at}: {note}" for note in figures.notes]


def ratios(rounds: Sequence[dict[str, Any]], ours: str, peer: str) -> dict[str, Any]:
    """Divide our figures by the peer's in each round. Return median, min and max, or None without a ratio."""
    found: dict[str, list[float]] = {"throughput": [], "p50": [], "p99": []}
    for one in rounds:
        pair = [one["figures"].get(name) for name in (ours, peer)]
        if None in pair or not all(figures["ok"] for figures in pair):
            continue
        our_figures, their_figures = pair
        found["throughput"].append(our_figures["throughput_per_s"] / their_figures["throughput_per_s"])
        for name in ("p50", "p99"):
            found[name].append(our_figures["latency_us"][name] / max(1, their_figures["latency_us"][name]))
    return {
        name: {
            "median": round(statistics.median(values), 3),
            "min": round(min(values), 3),
            "max": round(max(values), 3),
        }
        if values
        else None
        for name, values in found.items()
    }


def columns(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return "\n".join(
        "  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows
    )


def write_json(report: dict[str, Any], target: str) -> None:
    """Write the report to a file, or to standard output if `target` is "-"."""
    text = json.dumps(report, indent=2)
    if target == "-":
        print(text)
    else:
        Path(target).write_text(text + "\n", encoding="utf-8")
