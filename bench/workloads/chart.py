"""Draws the ratios of all workloads as an SVG image, on a logarithmic axis.

The background is transparent, and each colour has a contrast of about 4:1 to both white and near-black.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

from bench.workloads.summary import FIXED_RATE_NOTE, MEASURES, label

INK, BETTER, WORSE = "#767c85", "#2f7fd6", "#c9601c"
WIDTH, ROW = 760, 24
LEFT, RIGHT, TOP, BOTTOM = 165, 110, 80, 50
"""The margins around the bars, in pixels."""


@dataclass(frozen=True, slots=True)
class Axis:
    """A logarithmic axis between two powers of two."""

    low: int
    high: int

    @classmethod
    def covering(cls, ratios: Sequence[float]) -> Axis:
        exponents = [-1.0, 1.0, *map(math.log2, ratios)]
        return cls(math.floor(min(exponents)), math.ceil(max(exponents)))

    @property
    def ticks(self) -> list[float]:
        return [2.0**exponent for exponent in range(self.low, self.high + 1)]

    def x(self, ratio: float) -> float:
        return round(
            LEFT + (math.log2(ratio) - self.low) / (self.high - self.low) * (WIDTH - LEFT - RIGHT), 1
        )


def as_svg(report: dict[str, Any]) -> str:
    points = [point for point in report["points"] if point["ratios"]["rate"]]
    points.sort(key=lambda point: -point["ratios"]["rate"]["median"])
    shown = [point["ratios"]["rate"][end] for point in points for end in ("min", "max")]
    shown += [point["ratios"]["cpu"]["median"] for point in points if point["ratios"]["cpu"]]
    axis = Axis.covering(shown)
    base = TOP + ROW * len(points)
    title = f"quorumlog as a multiple of etcd {report['conditions']['versions']['etcd']}: above 1 is better"
    means = ", ".join(
        f"{mean['geometric_mean']:.2f} by {MEASURES[name]}" for name, mean in report["means"].items() if mean
    )
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{base + BOTTOM}" '
        f'viewBox="0 0 {WIDTH} {base + BOTTOM}" font-family="sans-serif" font-size="13" fill="{INK}">',
        f"<title>{escape(title)}</title>",
        f'<g font-weight="bold">{_text(10, 20, title)}</g>',
        _text(10, 40, f"Geometric mean: {means or 'none'}"),
        _text(10, 60, "Bar: median by rate. Line: range of the rounds. Circle: median by CPU time."),
        _text(WIDTH - 60, TOP - 4, "rate", "end"),
        _text(WIDTH - 10, TOP - 4, "CPU", "end"),
    ]
    for tick in axis.ticks:
        parts.append(_line(axis.x(tick), TOP, axis.x(tick), base, opacity=1 if tick == 1 else 0.3))
        parts.append(_text(axis.x(tick), base + 16, f"{tick:g}\N{MULTIPLICATION SIGN}", "middle"))
    for index, point in enumerate(points):
        parts += _row(point, axis, TOP + ROW * (index + 0.5))
    if any(point["fixed_rate"] for point in points):
        parts.append(_text(10, base + 40, FIXED_RATE_NOTE))
    return "\n".join([*parts, "</svg>"]) + "\n"


def _row(point: dict[str, Any], axis: Axis, y: float) -> list[str]:
    rate, cpu = point["ratios"]["rate"], point["ratios"]["cpu"]
    start, end = sorted((axis.x(1), axis.x(rate["median"])))
    colour = BETTER if rate["median"] >= 1 else WORSE
    parts = [
        _text(LEFT - 10, y + 4, label(point), "end"),
        f'<rect x="{start:g}" y="{y - 7:g}" width="{end - start:.1f}" height="8" fill="{colour}"/>',
        _line(axis.x(rate["min"]), y + 5, axis.x(rate["max"]), y + 5),
        _text(WIDTH - 60, y + 4, f"{rate['median']:.2f}", "end"),
    ]
    if cpu:
        parts.append(f'<circle cx="{axis.x(cpu["median"]):g}" cy="{y + 5:g}" r="3"/>')
        parts.append(_text(WIDTH - 10, y + 4, f"{cpu['median']:.2f}", "end"))
    return parts


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}">{escape(text)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float, opacity: float = 1) -> str:
    return f'<line x1="{x1:g}" y1="{y1:g}" x2="{x2:g}" y2="{y2:g}" stroke="{INK}" opacity="{opacity:g}"/>'
