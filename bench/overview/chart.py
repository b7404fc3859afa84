"""Draws the ratios as bars that begin at 1, on a logarithmic axis."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bench.charts import BLUE, INK, ORANGE
from bench.reports import Report

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_ROW_INCHES = 0.22
_LABEL_INCHES = 3.3
_WIDTH_INCHES = 8.0
_AXIS_MARGIN = 2.5
"""The factor by which the axis extends beyond the longest bars, so that their labels fit."""


def draw(figure: Figure, results: Report) -> None:
    groups = results["ratios"]
    ratios = [ratio for rows in groups.values() for ratio in rows.values()]
    figure.set_size_inches(_WIDTH_INCHES, 1 + _ROW_INCHES * (len(ratios) + 1.5 * len(groups)))
    title = f"quorumlog compared with etcd {results['etcd']}: above 1, quorumlog is better"
    figure.suptitle(title, x=0.01, ha="left", weight="bold")
    note = f"Three members that share {results['machine']}. Latencies are medians. Distances are simulated."
    figure.supxlabel(note, x=0.01, ha="left", size="small")
    labels, bars = figure.subplots(
        1, 2, sharey=True, width_ratios=[_LABEL_INCHES, _WIDTH_INCHES - _LABEL_INCHES]
    )
    labels.set_axis_off()

    y = 0.0
    for group, rows in groups.items():
        labels.text(0, y, group, va="center", weight="bold", in_layout=False)
        for label, ratio in rows.items():
            y += 1
            labels.text(0.04, y, label, va="center")
            _draw_bar(bars, y, ratio)
        y += 1.5

    bars.set_xscale("log", base=2)
    bars.set_xlim(min(1, *ratios) / _AXIS_MARGIN, max(1, *ratios) * _AXIS_MARGIN)
    bars.xaxis.set_major_formatter(lambda ratio, _: _tick(ratio))
    bars.set_ylim(y - 0.75, -0.5)
    bars.set_yticks([])
    bars.spines["left"].set_visible(False)
    bars.axvline(1, color=INK, linewidth=1)


def _draw_bar(axes: Axes, y: float, ratio: float) -> None:
    color, offset, alignment = (BLUE, 4, "left") if ratio >= 1 else (ORANGE, -4, "right")
    axes.barh(y, ratio - 1, 0.7, left=1, color=color)
    axes.annotate(
        f"{ratio:.2f}", (ratio, y), (offset, 0), textcoords="offset points", ha=alignment, va="center"
    )


def _tick(ratio: float) -> str:
    return f"{ratio:g}" if ratio >= 1 else f"1/{1 / ratio:g}"
