"""Parsing of times such as 2026-01-31, 2026-01-31T18:30:00Z and the European 2026-01-31 18.30."""

import re
from datetime import datetime
from typing import Final

from quorumlog._text.words import plain

_CLOCK: Final = re.compile(r"(?<=[T ])([0-9]{1,2})[:.]([0-9]{2})(?:[:.]([0-9]{2}))?")
_FRACTIONAL_HOUR: Final = re.compile(r"[T ][0-9]{1,2}[.,]")
"""In ISO 8601, 18.5 means half past six, but Python reads it as half a second past six."""


def time(text: str) -> datetime:
    """Parse a time, with its time zone if one is given. Raises ValueError."""
    iso = plain(text).upper()
    iso = _CLOCK.sub(lambda match: f"{match[1]:0>2}:{match[2]}:{match[3] or '00'}", iso, count=1)
    if _FRACTIONAL_HOUR.search(iso):
        raise ValueError(f"{text!r} has a fractional hour: use minutes instead")
    return datetime.fromisoformat(iso)
