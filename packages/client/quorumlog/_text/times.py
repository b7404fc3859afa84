"""Reads times: 2026-01-31, 2026-01-31T18:30:00Z, or 2026-01-31 18.30, as much of Europe writes it."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Final

from quorumlog._text.words import plain

_CLOCK: Final = re.compile(r"(?<=[T ])([0-9]{1,2})[:.]([0-9]{2})(?:[:.]([0-9]{2}))?")
_PART_OF_AN_HOUR: Final = re.compile(r"[T ][0-9]{1,2}[.,]")
"""ISO 8601 has 18.5 for half past six, and Python takes that for half a second past six."""


def time(text: str) -> datetime:
    """Return the time, with a zone if it has one. Raises ValueError."""
    words = plain(text).upper()
    words = _CLOCK.sub(lambda found: f"{found[1]:0>2}:{found[2]}:{found[3] or '00'}", words, count=1)
    if _PART_OF_AN_HOUR.search(words):
        raise ValueError(f"{text!r} has a part of an hour: write minutes")
    return datetime.fromisoformat(words)
