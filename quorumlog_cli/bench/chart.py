"""Draws the table of `quorumlog bench` as an SVG image.

Each concurrency level gets two bar charts side by side: throughput and median latency. A bar represents all
rounds together, and a dot a single round. Each chart has its own scale, which starts at zero.
"""

import textwrap
from collections.abc import Callable, Iterator, Sequence
from html import escape
from typing import Final, NamedTuple

from quorumlog_cli.bench.plan import Settings
from quorumlog_cli.bench.results import Result, Row

_COLOURS: Final = ("#8fb8de", "#f2b279", "#9ccb8f", "#c7a6d8", "#e6d37a", "#bbbbbb")
_WIDTH: Final = 960
_MARGIN: Final = 16
_LINE: Final = 20
_BAR_MAX: Final = 250
_CLUSTER_LEFT: Final = 120
_CAPTION_COLUMNS: Final = 140
_LEGEND: Final = (
    "A bar shows all rounds together, and a dot one round. Each chart has its own scale. "
    "The report says which differences exceed the noise."
)


class _Metric(NamedTuple):
    title: str
    left: int
    value: Callable[[Result], float]
    label: str


_METRICS: Final = (
    _Metric("requests per second (higher is better)", 360, lambda result: result.throughput_per_s, "{:,.0f}"),
    _Metric("median latency (lower is better)", 690, lambda result: result.p50_ms, "{:,.1f} ms"),
)


def as_svg(settings: Settings, rows: Sequence[Row], caption: Sequence[str]) -> str:
    """Return the image, with the lines of `caption` below the charts."""
    parts, y = [], _MARGIN + _LINE // 2
    for in_flight in dict.fromkeys(settings.in_flight):
        section = [row for row in rows if row.step.in_flight == in_flight]
        parts.append(_draw_text(_MARGIN, y, f"{in_flight} in flight", "bold"))
        parts += (_draw_text(metric.left, y, metric.title, "bold") for metric in _METRICS)
        for workload in dict.fromkeys(row.step.workload for row in section):
            y += _LINE // 3
            parts.append(_draw_text(_MARGIN, y + _LINE, workload))
            for row in (row for row in section if row.step.workload == workload):
                y += _LINE
                colour = _COLOURS[settings.headings.index(row.step.heading) % len(_COLOURS)]
                parts += _draw_bars(row, section, y, colour)
        y += 2 * _LINE
    for line in (_LEGEND, *caption):
        for wrapped in textwrap.wrap(line, _CAPTION_COLUMNS):
            parts.append(_draw_text(_MARGIN, y, wrapped))
            y += _LINE
    start = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{y}" viewBox="0 0 {_WIDTH} {y}" '
        'font-family="sans-serif" font-size="12"><title>quorumlog bench: throughput and latency</title>'
        '<rect width="100%" height="100%" fill="white"/>'
    )
    return "\n".join([start, *parts, "</svg>\n"])


def _draw_bars(row: Row, section: Sequence[Row], y: int, colour: str) -> Iterator[str]:
    """Draw a row in both charts, at scales that fit all rows of its section."""
    yield _draw_text(_CLUSTER_LEFT, y, f"{row.step.heading}{' *' if row.total.is_driver_bound else ''}")
    for metric in _METRICS:
        scale = _BAR_MAX / (max(metric.value(result) for other in section for result in other.rounds) or 1)
        dots = [metric.left + scale * metric.value(result) for result in row.rounds if result.latencies.count]
        if not dots:
            yield _draw_text(metric.left, y, "no request succeeded")
            continue
        value = metric.value(row.total)
        yield f'<rect x="{metric.left}" y="{y - 8}" width="{scale * value:.1f}" height="16" fill="{colour}"/>'
        yield from (f'<circle cx="{x:.1f}" cy="{y}" r="2.2" fill-opacity="0.55"/>' for x in dots)
        yield _draw_text(metric.left - 6, y, metric.label.format(value), anchor="end")


def _draw_text(x: float, y: int, text: str, weight: str = "normal", anchor: str = "start") -> str:
    """Draw text, vertically centred on `y`."""
    return (
        f'<text x="{x:.0f}" y="{y + 4}" font-weight="{weight}" text-anchor="{anchor}">{escape(text)}</text>'
    )
