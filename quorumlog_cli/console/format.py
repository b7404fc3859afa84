"""Formats text, times and columns for a terminal."""

import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final

from quorumlog._text.printable import printable

_TEXT_CHARACTERS_MAX: Final = 300
"""The truncation limit, since participants may respond with whole pages. JSON output is not truncated."""


def short(text: str) -> str:
    """Return `printable(text)`, truncated if it is very long."""
    if len(text) <= _TEXT_CHARACTERS_MAX:
        return printable(text)
    return f"{printable(text[:_TEXT_CHARACTERS_MAX])}... ({len(text)} characters)"


def width(text: str) -> int:
    """Return how many terminal columns `text` takes."""
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.category(c) in ("Mn", "Me") else 2 if unicodedata.east_asian_width(c) in "WF" else 1
        for c in text
    )


def crop(text: str, columns_max: int) -> str:
    """Return as much of `text` as fits into `columns_max`."""
    if width(text) <= columns_max:
        return text
    end = min(len(text), columns_max)
    while width(text[:end]) > columns_max:
        end -= 1
    return text[:end]


def columns(rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Align the cells of `rows`. A row with a single cell is yielded as is, and widens no column."""
    lines = list(rows)
    widths = [max(map(width, column)) for column in zip(*(row for row in lines if len(row) > 1), strict=True)]
    for row in lines:
        if len(row) == 1:
            yield row[0]
        else:
            cells = (cell + " " * (size - width(cell)) for cell, size in zip(row, widths, strict=True))
            yield "  ".join(cells).rstrip()


def duration(seconds: float) -> str:
    """Return a duration in its two largest units: "48 s", "5 min 3 s", "2 h 10 min"."""
    if seconds < 1:
        return f"{max(seconds, 0) * 1000:.0f} ms"
    if seconds < 10 and seconds != int(seconds):
        return f"{seconds:.1f} s"
    whole = round(seconds)
    for unit_s, name, smaller_s, smaller in (
        (86_400, "d", 3600, "h"),
        (3600, "h", 60, "min"),
        (60, "min", 1, "s"),
    ):
        if whole >= unit_s:
            remainder = whole % unit_s // smaller_s
            return f"{whole // unit_s} {name}" + (f" {remainder} {smaller}" if remainder else "")
    return f"{whole} s"


def parse_time(text: str) -> datetime:
    """Parse an API timestamp, and convert it to the local time zone."""
    return datetime.fromisoformat(text).astimezone()


def clock(time: datetime, now: datetime) -> str:
    """Return the time of day, with the date unless it is today."""
    return f"{time:%H:%M:%S}" if time.date() == now.date() else f"{time:%Y-%m-%d %H:%M:%S}"


def ago(time: datetime, now: datetime) -> str:
    return f"{duration(max(round((now - time).total_seconds()), 0))} ago"


def until(time: datetime, now: datetime) -> str:
    """Return "in 48 s (at 03:12:05)", or how long the time is overdue."""
    left_s = round((time - now).total_seconds())
    if left_s > 0:
        return f"in {duration(left_s)} (at {clock(time, now)})"
    return f"now (due for {duration(-left_s)})" if left_s < -1 else "now"
