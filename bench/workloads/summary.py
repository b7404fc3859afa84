"""Derives ratios and their means from the rounds, and presents them in Markdown."""

import statistics
from collections.abc import Callable
from operator import itemgetter
from typing import Any

from bench.reports import markdown, ratio
from bench.workloads import OURS, PEER

MEASURES = {"rate": "rate", "cpu": "CPU time"}
"""The names of a workload's ratios, and their labels."""
FIXED_RATE_NOTE = (
    "† runs at a fixed rate: its ratio is that of the p99 latencies, and it has none by CPU time"
)

_throughput = itemgetter("throughput_per_s")
_cpu_us = itemgetter("cpu_us")


def _p99_ms(figures: dict[str, Any]) -> float:
    return float(figures["latency_us"]["p99"] / 1000)


def evaluate(report: dict[str, Any]) -> None:
    """Add `ratios` to each point, and `means` and `warnings` to the report. Above 1, ours is better."""
    points = report["points"]
    for point in points:
        rounds = point["rounds"]
        if point["fixed_rate"]:
            point["ratios"] = {"rate": ratio(rounds, PEER, OURS, _p99_ms), "cpu": None}
        else:
            point["ratios"] = {
                "rate": ratio(rounds, OURS, PEER, _throughput),
                "cpu": ratio(rounds, PEER, OURS, _cpu_us),
            }
    report["means"] = {measure: _mean(points, measure) for measure in MEASURES}
    report["warnings"] = [
        f"{point['workload']}, round {number}: {name} held an election"
        for point in points
        for number, one in enumerate(point["rounds"], 1)
        for name, figures in one["figures"].items()
        if figures["elections"]
    ]


def _mean(points: list[dict[str, Any]], measure: str) -> dict[str, Any] | None:
    found = [
        {"workload": point["workload"], "ratio": point["ratios"][measure]["median"]}
        for point in points
        if point["ratios"][measure]
    ]
    if not found:
        return None
    return {
        "count": len(found),
        "geometric_mean": round(statistics.geometric_mean(one["ratio"] for one in found), 3),
        "best": max(found, key=itemgetter("ratio")),
        "worst": min(found, key=itemgetter("ratio")),
    }


def label(point: dict[str, Any]) -> str:
    return f"{point['workload']}{' †' if point['fixed_rate'] else ''}"


def as_text(report: dict[str, Any]) -> str:
    header = ["workload", "ours/s", "etcd/s", "ratio", "range"]
    header += ["our CPU µs", "etcd's CPU µs", "CPU ratio", "our p99 ms", "etcd's p99 ms"]
    paragraphs = [markdown([header, *map(_row, report["points"])])]
    if any(point["fixed_rate"] for point in report["points"]):
        paragraphs.append(f"{FIXED_RATE_NOTE}.")
    for measure, mean in report["means"].items():
        if mean:
            best, worst = (f"{mean[end]['ratio']:.2f} ({mean[end]['workload']})" for end in ("best", "worst"))
            paragraphs.append(
                f"By {MEASURES[measure]}: geometric mean {mean['geometric_mean']:.2f} of {mean['count']} "
                f"workload{'s' if mean['count'] > 1 else ''}, best {best}, worst {worst}."
            )
    return "\n\n".join([*paragraphs, *(f"WARNING: {warning}" for warning in report["warnings"])])


def _row(point: dict[str, Any]) -> list[str]:
    def medians(figure: Callable[[dict[str, Any]], float]) -> list[str]:
        measured = [one["figures"] for one in point["rounds"]]
        return [_median([figure(one[name]) for one in measured if name in one]) for name in (OURS, PEER)]

    rate, cpu = point["ratios"]["rate"], point["ratios"]["cpu"]
    return [
        label(point),
        *medians(_throughput),
        f"{rate['median']:.2f}" if rate else "-",
        f"{rate['min']:.2f} to {rate['max']:.2f}" if rate else "-",
        *medians(_cpu_us),
        f"{cpu['median']:.2f}" if cpu else "-",
        *medians(_p99_ms),
    ]


def _median(values: list[float]) -> str:
    if not values:
        return "-"
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 else f"{median:.1f}"
