"""Draws the report of compare.py: a row of charts for each workload.

The first chart has requests per second by requests in flight. If the report has open loops, the second has
the latencies at the same rates for all: solid lines for the median, dashed ones for the 99th percentile.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from bench.reports import Report

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


def draw(figure: Figure, report: Report) -> None:
    names = [contender["name"] for contender in report["contenders"]]
    workloads = dict.fromkeys(point["workload"] for point in report["points"])
    if not workloads:
        figure.suptitle("Nothing was measured")
        return
    columns = 2 if any(point["in_flight"] is None for point in report["points"]) else 1
    figure.set_size_inches(4 + 3 * columns, 1 + 2.8 * len(workloads))
    for workload, row in zip(workloads, figure.subplots(len(workloads), columns, squeeze=False), strict=True):
        points = [point for point in report["points"] if point["workload"] == workload]
        _plot(row[0], points, names, "in_flight", lambda one: one["throughput_per_s"])
        row[0].set(title=f"{workload}: requests per second", xlabel="requests in flight")
        if columns == 2:
            _plot(row[1], points, names, "peak_share", lambda one: one["latency_us"]["p50"] / 1000)
            _plot(row[1], points, names, "peak_share", lambda one: one["latency_us"]["p99"] / 1000, "--")
            row[1].set_title(f"{workload}: latency in ms, median and 99th percentile (dashed)")
            row[1].set_xlabel("percent of the slower one's peak")
    for axes in figure.axes:
        axes.set_ylim(bottom=0)
        axes.yaxis.set_major_formatter("{x:,.10g}")
        axes.grid(axis="y")
    figure.legend(figure.axes[0].lines, names, loc="outside upper center", ncols=2)


def _plot(
    axes: Axes,
    points: Sequence[Report],
    names: Sequence[str],
    load: str,
    value: Callable[[Report], float],
    line: str = "-",
) -> None:
    """Plot each contender's median `value` against the field `load` of the points that have it."""
    for index, name in enumerate(names):
        medians = {}
        for point in points:
            values = [value(one["figures"][name]) for one in point["rounds"] if name in one["figures"]]
            if values and point[load] is not None:
                medians[f"{point[load]:g}"] = statistics.median(values)
        axes.plot(list(medians), list(medians.values()), color=f"C{index}", marker="o", linestyle=line)
