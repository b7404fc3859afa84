"""Parsing of durations such as 90s, 1h30m, 2.5 s and 10 min."""

import re
from typing import Final

from quorumlog._text.words import plain

_UNITS_S: Final = {
    "ns": 1e-9,
    "us": 1e-6,
    "\u00b5s": 1e-6,
    "ms": 0.001,
    "s": 1.0,
    "sec": 1.0,
    "m": 60.0,
    "min": 60.0,
    "h": 3600.0,
    "d": 86_400.0,
}
_NUMBER: Final = r"([0-9]{1,15}(?:\.[0-9]{0,9})?|\.[0-9]{1,9})"
_PART: Final = rf"{_NUMBER}\s*(ns|us|\u00b5s|ms|sec|s|min|m|h|d)(?![a-z])\s*"


def duration_s(text: str, *, plain_s: float | None = None) -> float:
    """Parse a duration into seconds, ignoring case. Raises ValueError with a one-line message.

    `plain_s` is the unit, in seconds, of a bare number. If it is None, only 0 may omit the unit.
    """
    words = plain(text).lower()
    number = re.fullmatch(_NUMBER, words)
    if number is not None and (plain_s is not None or not float(words)):
        return float(words) * (plain_s or 0.0)
    if number is not None:
        raise ValueError(f"{text!r} has no unit: write e.g. {words}s, {words}m or {words}h")
    if not words or re.sub(_PART, "", words):
        raise ValueError(f"{text!r} is not a duration: write e.g. 90s, 5m or 1h30m")
    return sum(float(amount) * _UNITS_S[unit] for amount, unit in re.findall(_PART, words))
