"""Turns the latencies at each member into figures, ratios, worst cases and a table."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean, median
from typing import Final, NamedTuple

from bench.distance.clients import OPS, Route
from bench.reports import Report, markdown, ratio
from quorumlog_cli.bench.histogram import Histogram
from tests.support.cluster.cluster import Kind

SYSTEMS: Final[tuple[Kind, ...]] = ("quorumlog", "etcd")
WORKLOADS: Final = (*OPS, "watch")
COLUMNS: Final = ("leader", "followers", "average", "p99", "max")
LAG_SHARE_MAX: Final = 0.1
"""The generator's lag adds to the latencies of both systems, and so moves their ratio towards 1."""


class Scenario(NamedTuple):
    link_delay_ms: float
    rate_per_s: float
    auth: bool

    def __str__(self) -> str:
        return (
            f"round trip {2 * self.link_delay_ms:g} ms, {self.rate_per_s:g}/s{', auth' if self.auth else ''}"
        )


def figures(workload: str, latencies: Mapping[Route, Histogram], lag: Histogram, leader: int) -> Report:
    """Summarize one workload of a measurement.

    Each route has its own median. Routes differ by whole delays, and a common median would hide the rarer
    ones, or jump between two that are equally frequent.
    """
    total, medians = Histogram(), {}
    for route, histogram in latencies.items():
        if route.workload == workload:
            total.add(histogram)
            medians[route] = histogram.quantile(0.5)
    by_role = {
        "leader": round(fmean(us for route, us in medians.items() if route.seen_at == leader)),
        "followers": round(fmean(us for route, us in medians.items() if route.seen_at != leader)),
        "average": round(fmean(medians.values())),
    }
    return {"ok": total.count, "latency_us": total.summary() | by_role, "lag_us": lag.summary()}


def summarize(rows: Mapping[tuple[Scenario, str], Sequence[Report]]) -> Report:
    """Return the `points`, `worst` and `warnings` of a report, given the rounds by scenario and workload."""
    points: list[Report] = [
        {
            **scenario._asdict(),
            "workload": workload,
            "rounds": rounds,
            "ratios": {name: ratio(rounds, "etcd", "quorumlog", partial(_ms, name)) for name in COLUMNS},
        }
        for (scenario, workload), rounds in rows.items()
    ]
    worst = {}
    for column in COLUMNS:
        if found := [
            (one["ratios"][column]["median"], _name(one)) for one in points if one["ratios"][column]
        ]:
            lowest, name = min(found)
            worst[column] = {"ratio": lowest, "name": name}
    return {"points": points, "worst": worst, "warnings": list(_warnings(points))}


def text(report: Report) -> str:
    rows = [[_name(point), *(_cell(point, column) for column in COLUMNS)] for point in report["points"]]
    lines = [
        markdown([["ms, quorumlog / etcd (ratio)", *COLUMNS], *rows]),
        "",
        "The first three columns are medians. Above 1, quorumlog is better. The worst case of each column:",
        *(f"  {column}: {one['ratio']:.2f} ({one['name']})" for column, one in report["worst"].items()),
        *(f"WARNING: {warning}" for warning in report["warnings"]),
    ]
    return "\n".join(lines)


def _warnings(points: Sequence[Report]) -> Iterator[str]:
    for point in points:
        measured = (one for system in SYSTEMS for one in _measured(point, system))
        share = max((one["lag_us"]["p50"] / one["latency_us"]["p50"] for one in measured), default=0)
        if share > LAG_SHARE_MAX:
            yield f"{_name(point)}: the load generator's lag is up to {share:.0%} of the median latency"


def _cell(point: Report, column: str) -> str:
    latencies = ([_ms(column, one) for one in _measured(point, system)] for system in SYSTEMS)
    both = " / ".join(f"{median(rounds):.1f}" if rounds else "failed" for rounds in latencies)
    found = point["ratios"][column]
    return f"{both} ({found['median']:.2f})" if found else both


def _measured(point: Report, system: str) -> list[Report]:
    """Return a system's figures in the rounds in which it did not fail."""
    return [one["figures"][system] for one in point["rounds"] if system in one["figures"]]


def _ms(column: str, measured: Report) -> float:
    return float(measured["latency_us"][column] / 1000)


def _name(point: Report) -> str:
    return f"{Scenario(*(point[name] for name in Scenario._fields))}, {point['workload']}"
