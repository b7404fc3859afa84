"""Saves charts with matplotlib, in one style.

An SVG image is transparent, and its colours are legible on both white and near-black.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from bench.reports import Report

if TYPE_CHECKING:
    from matplotlib.figure import Figure

type Draw = Callable[[Figure, Report], None]

INK, BLUE, ORANGE = "#767c85", "#2f7fd6", "#c9601c"
STYLE = {
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"), INK),
    "axes.axisbelow": True,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlelocation": "left",
    "axes.titlesize": "medium",
    "figure.constrained_layout.h_pad": 0.08,
    "figure.constrained_layout.w_pad": 0.08,
    "grid.alpha": 0.4,
    "legend.frameon": False,
    "svg.fonttype": "none",  # text stays searchable
    "svg.hashsalt": "quorumlog",  # the same report gives the same file
}


def chart_path(text: str) -> Path:
    """Parse a chart's file name. Without matplotlib, fail now rather than after the measurement."""
    if find_spec("matplotlib") is None:
        raise argparse.ArgumentTypeError("charts need matplotlib: run ./setup.sh dev")
    return Path(text)


def save(draw: Draw, report: Report, path: Path) -> None:
    """Draw the report as PNG if `path` ends in .png, else as SVG."""
    import matplotlib.figure  # imported late: it is slow, and most runs draw nothing

    with matplotlib.rc_context(STYLE):
        figure = matplotlib.figure.Figure(layout="constrained")
        draw(figure, report)
        if path.suffix.lower() == ".png":
            figure.savefig(path)
        else:
            figure.savefig(path, format="svg", transparent=True, metadata={"Date": None})
