"""Draws the distribution of a few dozen timings, as text for a terminal or as a chart.

Failover times are bimodal, because a split vote costs a timeout, and a median hides that. So the histogram
includes all samples, on one scale for all systems.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from bench.charts import INK
from bench.reports import columns

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BINS_MAX = 24
BAR_MAX = 40
"""The length of the longest bar, in characters."""

Times = Mapping[str, Sequence[float]]
"""Samples in milliseconds, by system."""


def bin_width(longest_ms: float) -> int:
    """Return the smallest round width, in milliseconds, at which BINS_MAX bins cover `longest_ms`."""
    scale = 1
    while True:
        for factor in (10, 20, 50):
            if longest_ms < factor * scale * BINS_MAX:
                return factor * scale
        scale *= 10


def _binned(times: Times) -> tuple[int, dict[str, list[int]]]:
    longest_ms = max((time_ms for samples in times.values() for time_ms in samples), default=0.0)
    width = bin_width(longest_ms)
    binned = {name: [0] * (int(longest_ms // width) + 1) for name in times}
    for name, samples in times.items():
        for time_ms in samples:
            binned[name][int(time_ms // width)] += 1
    return width, binned


def as_text(times: Times) -> str:
    """Draw the histograms of all systems side by side, with bars of characters."""
    width, binned = _binned(times)
    max_count = max((count for counts in binned.values() for count in counts), default=0)
    per_mark = max(1, -(-max_count // BAR_MAX))
    names = list(times)
    bar = max(len(name) for name in [*names, "#" * -(-max_count // per_mark)])
    rows = [["ms", *(name.ljust(bar) for name in names)]]
    for index in range(len(binned[names[0]])):
        bars = (("#" * -(-binned[name][index] // per_mark)).ljust(bar) for name in names)
        rows.append([f"{index * width:,} to {(index + 1) * width:,}", *bars])
    lines = [line.rstrip() for line in columns(rows).splitlines()]
    return "\n".join([*lines, f"# is {per_mark} round{'s' if per_mark > 1 else ''}"])


def draw(figure: Figure, times: Times, title: str) -> None:
    """Draw a histogram for each system, with a dashed line at its median."""
    width, binned = _binned(times)
    figure.set_size_inches(8, 0.8 + 1.6 * len(times))
    figure.suptitle(title)
    rows = figure.subplots(len(times), sharex=True, sharey=True, squeeze=False)[:, 0]
    for row, (name, samples) in enumerate(times.items()):
        axes, median_ms = rows[row], statistics.median(samples)
        starts_ms = [index * width for index in range(len(binned[name]))]
        axes.bar(starts_ms, binned[name], 0.96 * width, align="edge", color=f"C{row}")
        axes.axvline(median_ms, color=INK, linestyle="--")
        span = f"{min(samples):,.0f} to {max(samples):,.0f} ms"
        axes.set(title=f"{name}: median {median_ms:,.0f} ms, {span}, {len(samples)} rounds", ylabel="rounds")
        axes.locator_params(axis="y", integer=True)
    rows[-1].set(xlabel="ms", xlim=(0, None))
