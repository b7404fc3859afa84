"""Derives ratios from the phases of the steady load, and presents both in Markdown."""

import statistics
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any, NamedTuple

from bench.reports import markdown
from bench.workloads import OURS, PEER


class Measure(NamedTuple):
    label: str
    extract: Callable[[dict[str, Any]], float | None]
    is_rate: bool = False
    """Whether more is better."""


def _latency(kind: str, percentile: str) -> Measure:
    def milliseconds(figures: dict[str, Any]) -> float | None:
        latency_us = figures["latency_us"].get(kind)
        return latency_us[percentile] / 1000 if latency_us else None

    return Measure(f"{kind} {percentile}, ms", milliseconds)


def _backup_rate(figures: dict[str, Any]) -> float | None:
    return backup["mib"] / backup["seconds"] if (backup := figures.get("backup")) else None


ERRORS = Measure("errors", lambda figures: sum(error["count"] for error in figures["errors"]))
LAG = _latency("lag", "p99")
TABLES = (
    (
        Measure("completed/s", itemgetter("throughput_per_s"), is_rate=True),
        ERRORS,
        Measure("longest stall, ms", lambda figures: figures["stall_us"] / 1000),
        LAG,
    ),
    *([_latency(kind, at) for kind in ("get", "write", "watch", "list", "renew")] for at in ("p50", "p99")),
    (
        Measure("CPU, % of a core", lambda figures: 100 * figures["server_cores"]),
        Measure("memory, MiB", itemgetter("anonymous_mib")),
        Measure("disk space, MiB", itemgetter("disk_mib")),
        Measure("written, MiB", itemgetter("written_mib")),
    ),
    (
        Measure("backup, MiB/s", _backup_rate, is_rate=True),
        _latency("relist", "p50"),
        Measure("catch-up, s", itemgetter("catch_up_s")),
    ),
)
COMPARED = [measure for table in TABLES for measure in table if measure not in (ERRORS, LAG)]


def _value(measure: Measure, phase: dict[str, Any], system: str) -> float | None:
    return measure.extract(phase["figures"][system]) if system in phase["figures"] else None


def _ratio(measure: Measure, phase: dict[str, Any]) -> float | None:
    """Return a phase's ratio, or None for an idle phase. Above 1, quorumlog is better."""
    ours, peer = _value(measure, phase, OURS), _value(measure, phase, PEER)
    dividend, divisor = (ours, peer) if measure.is_rate else (peer, ours)
    if dividend is None or not divisor or measure not in COMPARED or not (phase["rate"] or phase["activity"]):
        return None
    return dividend / divisor


def evaluate(report: dict[str, Any]) -> None:
    """Add `means` and `warnings` to the report."""
    report["warnings"] = [warning for phase in report["phases"] for warning in _warnings(phase)]
    report["means"] = []
    for measure in COMPARED:
        found = [
            {"name": phase["name"], "ratio": ratio}
            for phase in report["phases"]
            if (ratio := _ratio(measure, phase)) is not None
        ]
        if found:
            worst = min(found, key=itemgetter("ratio"))
            mean = statistics.geometric_mean(one["ratio"] for one in found) if worst["ratio"] else 0.0
            report["means"].append({"measure": measure.label, "geometric_mean": mean, "worst": worst})


def _warnings(phase: dict[str, Any]) -> Iterator[str]:
    for system, figures in phase["figures"].items():
        where = f"{phase['name']}: {system}"
        for error in figures["errors"]:
            errors = "errors" if error["count"] > 1 else "error"
            yield f"{where} had {error['count']:,} {errors}: {error['reason']}"
        if figures["elections"]:
            reason = figures.get("leader_reason")
            yield f"{where} held an election" + (f", which was triggered because {reason}" if reason else "")
        if (backup := figures.get("backup")) and not backup["complete"]:
            yield f"{where} had sent {backup['mib']:,.0f} MiB of an unfinished backup"


def as_text(report: dict[str, Any]) -> str:
    systems = report["settings"]["systems"]
    legend = f"{report['settings']['keys']:,} keys: {' / '.join(systems)}"
    paragraphs = [f"{legend} (ratio). Above 1, quorumlog is better." if report["means"] else f"{legend}."]
    for table in TABLES:
        rows = [[phase["name"], *(_cell(one, phase, systems) for one in table)] for phase in report["phases"]]
        if rows := [row for row in rows if any(row[1:])]:
            paragraphs.append(markdown([["phase", *(one.label for one in table)], *rows]))
    if report["means"]:
        rows = [["ratio of", "geometric mean", "worst", "in phase"]]
        for mean in report["means"]:
            ratios = mean["geometric_mean"], mean["worst"]["ratio"]
            rows.append([mean["measure"], *(f"{ratio:.2f}" for ratio in ratios), mean["worst"]["name"]])
        paragraphs.append(markdown(rows))
    return "\n\n".join([*paragraphs, *(f"WARNING: {warning}" for warning in report["warnings"])])


def _cell(measure: Measure, phase: dict[str, Any], systems: list[str]) -> str:
    values, ratio = [_value(measure, phase, system) for system in systems], _ratio(measure, phase)
    if all(value is None for value in values):
        return ""
    return " / ".join(map(_number, values)) + ("" if ratio is None else f" ({ratio:.2f})")


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.1f}"
