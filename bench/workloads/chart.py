"""Draws the ratios of all workloads on a logarithmic axis."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from bench.charts import BLUE, INK, ORANGE
from bench.reports import Report
from bench.workloads.summary import FIXED_RATE_NOTE, MEASURES, label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

LEGEND = "Bar: median by rate. Line: range of the rounds. Circle: median by CPU time."


def draw(figure: Figure, report: Report) -> None:
    points = [point for point in report["points"] if point["ratios"]["rate"]]
    points.sort(key=lambda point: -point["ratios"]["rate"]["median"])
    title = f"quorumlog as a multiple of etcd {report['conditions']['versions']['etcd']}: above 1 is better"
    means = ", ".join(
        f"{mean['geometric_mean']:.2f} by {MEASURES[name]}" for name, mean in report["means"].items() if mean
    )
    figure.set_size_inches(8, 1.8 + 0.25 * len(points))
    figure.suptitle(f"{title}\nGeometric mean: {means or 'none'}\n{LEGEND}", x=0.01, ha="left", size="medium")
    if any(point["fixed_rate"] for point in points):
        figure.supxlabel(FIXED_RATE_NOTE, x=0.01, ha="left", size="small")
    axes = figure.subplots()
    axes.axvline(1, color=INK, linewidth=1)
    _write_columns(axes, -1, "rate", "CPU")
    for row, point in enumerate(points):
        rate, cpu = point["ratios"]["rate"], point["ratios"]["cpu"]
        axes.barh(row - 0.1, rate["median"] - 1, 0.4, left=1, color=BLUE if rate["median"] >= 1 else ORANGE)
        axes.plot([rate["min"], rate["max"]], [row + 0.25] * 2, color=INK, linewidth=1)
        if cpu:
            axes.plot(cpu["median"], row + 0.25, "o", color=INK, markersize=4, clip_on=False)
        _write_columns(axes, row, f"{rate['median']:.2f}", f"{cpu['median']:.2f}" if cpu else "")
    low, high = map(math.log2, axes.dataLim.intervalx)
    axes.set_xlim(2 ** min(-1, math.floor(low)), 2 ** max(1, math.ceil(high)))
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:g}\N{MULTIPLICATION SIGN}")
    axes.set_yticks(range(len(points)), [label(point) for point in points])
    axes.set_ylim(len(points) - 0.4, -1)
    axes.grid(axis="x")


def _write_columns(axes: Axes, row: int, *cells: str) -> None:
    """Write a row of the table to the right of the bars."""
    for column, cell in enumerate(cells, 1):
        axes.annotate(
            cell,
            (1, row),
            (40 * column, 0),
            axes.get_yaxis_transform(),
            "offset points",
            ha="right",
            va="center",
            annotation_clip=False,
        )
