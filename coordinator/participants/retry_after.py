"""Reads the header `Retry-After` (RFC 9110), with which a server asks for a backoff."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

RETRY_AFTER_S_MAX: Final = 3600.0
"""A longer `Retry-After` may be a mistake, and is capped at this."""


def parse_retry_after(text: str, date: str) -> float:
    """Return the seconds to wait; 0 if `text` is empty or invalid. `date` is the header `Date` of the same
    response, by which a time counts, since the server's clock may differ from ours."""
    if re.fullmatch("[0-9]+", text):
        return min(float(text), RETRY_AFTER_S_MAX)
    until = _parse_date(text)
    if until is None:
        return 0.0
    answered = _parse_date(date) or datetime.now(UTC)
    return min(max((until - answered).total_seconds(), 0.0), RETRY_AFTER_S_MAX)


def _parse_date(text: str) -> datetime | None:
    """Parse an HTTP date; return None if it is invalid."""
    try:
        return datetime.strptime(text, "%a, %d %b %Y %H:%M:%S GMT").replace(tzinfo=UTC)
    except ValueError:
        return None
