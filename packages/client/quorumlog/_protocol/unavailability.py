"""The HTTP responses that mean that a service is unavailable, and how long they ask the caller to wait.

Such a response says nothing about the call. A proxy may have passed it on, so its outcome is unknown.
"""

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final

UNAVAILABLE_STATUSES: Final = frozenset({0, 429, 502, 503, 504, *range(520, 531)})
"""0 stands for no response at all. Cloudflare reports an origin that is down with 520 to 530."""

RETRY_AFTER_S_MAX: Final = 3600.0
"""A longer `Retry-After` may be a mistake, and is capped at this."""


def requested_delay_s(status: int, headers: dict[bytes, bytes]) -> float:
    """Return the `Retry-After` of a service that is unavailable, or 0. The names must be in lower case."""
    if status not in UNAVAILABLE_STATUSES:
        return 0.0
    return parse_retry_after(
        *(headers.get(name, b"").decode("latin-1") for name in (b"retry-after", b"date"))
    )


def parse_retry_after(text: str, date: str) -> float:
    """Return the seconds to wait; 0 if `text` is empty or invalid. An absolute time is measured from `date`,
    the response's `Date` header, since the server's clock may differ from ours."""
    if text.isascii() and text.isdecimal():
        return min(float(text), RETRY_AFTER_S_MAX)
    until = _parse_date(text)
    if until is None:
        return 0.0
    responded_at = _parse_date(date) or datetime.now(UTC)
    return min(max((until - responded_at).total_seconds(), 0.0), RETRY_AFTER_S_MAX)


def _parse_date(text: str) -> datetime | None:
    try:
        parsed = parsedate_to_datetime(text)  # `strptime` would depend on the service's locale
    except ValueError, OverflowError:
        return None
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)
