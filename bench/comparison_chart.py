"""Draws the report of compare.py as an SVG image: a row of charts for each workload.

The first chart has requests per second by requests in flight. If the report has open loops, the second has
the latencies at the same rates for all: solid lines for the median, dashed ones for the 99th percentile.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

COLOURS = ("#3b6ea5", "#b5652b", "#5a8f4a", "#8a5aa0", "#777777")
WIDTH, HEIGHT = 380, 250
"""Pixels of a chart with its margins."""
LEFT, RIGHT, TOP, BOTTOM = 60, 20, 40, 45

Line = Sequence[tuple[str, float]]
"""The position on the horizontal axis, as its label, and the value."""


@dataclass(frozen=True, slots=True)
class Chart:
    title: str
    horizontal: str
    """What the horizontal axis shows."""
    solid: Mapping[str, Line]
    """By name of the contender."""
    dashed: Mapping[str, Line]


def as_svg(report: Mapping[str, Any]) -> str:
    names = [contender["name"] for contender in report["contenders"]]
    rows = [
        _charts(workload, [point for point in report["points"] if point["workload"] == workload], names)
        for workload in dict.fromkeys(point["workload"] for point in report["points"])
    ]
    width, height = WIDTH * max(map(len, rows), default=1), HEIGHT * len(rows) + 25
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
    ]
    for index, name in enumerate(names):
        colour = COLOURS[index % len(COLOURS)]
        parts.append(f'<text x="{LEFT + 170 * index}" y="18" fill="{colour}">{escape(name)}</text>')
    for row, charts in enumerate(rows):
        for column, chart in enumerate(charts):
            drawn = "\n".join(_drawn(chart, names))
            parts.append(f'<g transform="translate({WIDTH * column},{HEIGHT * row + 25})">\n{drawn}\n</g>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def _charts(workload: str, points: Sequence[Mapping[str, Any]], names: Sequence[str]) -> list[Chart]:
    closed = [point for point in points if point["in_flight"] is not None]
    opened = [point for point in points if point["in_flight"] is None]

    def lines(
        chosen: Sequence[Mapping[str, Any]], label: str, value: Callable[[Any], float]
    ) -> dict[str, Line]:
        return {
            name: [
                (f"{point[label]:g}", statistics.median(found))
                for point in chosen
                if (found := [value(r["figures"][name]) for r in point["rounds"] if name in r["figures"]])
            ]
            for name in names
        }

    charts = [
        Chart(
            f"{workload}: requests per second",
            "requests in flight",
            lines(closed, "in_flight", lambda figures: figures["throughput_per_s"]),
            {},
        )
    ]
    if opened:
        charts.append(
            Chart(
                f"{workload}: latency in ms, median and 99th percentile",
                "percent of the slower one's peak",
                lines(opened, "peak_share", lambda figures: figures["latency_us"]["p50"] / 1000),
                lines(opened, "peak_share", lambda figures: figures["latency_us"]["p99"] / 1000),
            )
        )
    return charts


def _drawn(chart: Chart, names: Sequence[str]) -> list[str]:
    lines = [*chart.solid.values(), *chart.dashed.values()]
    labels = list(dict.fromkeys(label for line in lines for label, _ in line))
    highest = round_up(max((value for line in lines for _, value in line), default=1.0))
    base = HEIGHT - BOTTOM

    def x(label: str) -> float:
        return LEFT + (labels.index(label) + 0.5) * (WIDTH - LEFT - RIGHT) / len(labels)

    def y(value: float) -> float:
        return base - value / highest * (base - TOP)

    parts = [f'<text x="{LEFT}" y="{TOP - 14}">{escape(chart.title)}</text>']
    for quarter in range(5):
        value = highest * quarter / 4
        at = y(value)
        text = f"{value:,.2f}".rstrip("0").rstrip(".")
        parts.append(
            f'<line x1="{LEFT}" y1="{at:.1f}" x2="{WIDTH - RIGHT}" y2="{at:.1f}" stroke="#dddddd"/>'
            f'<text x="{LEFT - 6}" y="{at + 4:.1f}" text-anchor="end">{text}</text>'
        )
    for label in labels:
        parts.append(f'<text x="{x(label):.1f}" y="{base + 16}" text-anchor="middle">{escape(label)}</text>')
    middle = (LEFT + WIDTH - RIGHT) / 2
    parts.append(
        f'<text x="{middle:.1f}" y="{base + 34}" text-anchor="middle">{escape(chart.horizontal)}</text>'
    )
    for dash, by_name in (("none", chart.solid), ("5 3", chart.dashed)):
        for name, line in by_name.items():
            corners = " ".join(f"{x(label):.1f},{y(value):.1f}" for label, value in line)
            colour = COLOURS[names.index(name) % len(COLOURS)]
            parts.append(
                f'<polyline points="{corners}" fill="none" stroke="{colour}" stroke-width="2" '
                f'stroke-dasharray="{dash}"/>'
            )
    return parts


def round_up(value: float) -> float:
    """Return the next 1, 2, 4 or 8 times a power of ten, so that its quarters are round."""
    scale = 1e-3
    while True:
        for factor in (1, 2, 4, 8):
            if value <= factor * scale:
                return factor * scale
        scale *= 10
