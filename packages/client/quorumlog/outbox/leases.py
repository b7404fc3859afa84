"""The relay's side of the table: lease due messages, record the results of attempts, and delete old rows."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from ..backoff import backoff_s
from ..databases import Database
from .table import (
    ASKING,
    FINAL_STATES,
    REVERSING,
    WAITING,
    AttemptResult,
    Message,
    markers,
    now_ms,
)

BACKOFF_S_MAX: Final = 300.0
PER_URL_MAX: Final = 8
"""Concurrent deliveries of one relay to one URL, so that an unresponsive consumer leaves capacity for
others."""

SCAN_ROWS: Final = 100
"""How many of the longest-due messages to scan first. If one is deliverable, the rest of the backlog is not
read."""

REASON_CHARACTERS_MAX: Final = 300
_REMOVE_ROWS: Final = 500
"""Rows to delete per transaction, so that services do not wait long for its locks."""


async def claim(
    database: Database, count: int, in_flight: Counter[str], lease_s: float, *, busy_from: int = PER_URL_MAX
) -> list[Message]:
    """Lease up to `count` messages that are due, each the oldest of its key.

    `in_flight` counts this relay's deliveries in flight by URL. URLs with at least `busy_from` are skipped.
    """
    now, lease = now_ms(), secrets.token_hex(8)
    busy_urls = [url for url, calls in in_flight.items() if calls >= busy_from]
    condition = "is_open = 1 AND due_unix_ms <= ?"
    condition += f" AND url NOT IN ({markers(busy_urls)})" if busy_urls else ""
    found = await _find_due(database, condition, [now, *busy_urls], count)
    calls = Counter(in_flight)
    numbers = []
    for number, url, old_lease, due in found:
        calls[url] += 1
        if calls[url] <= PER_URL_MAX:
            # Another relay may have claimed it since. Then this changes nothing.
            await database.execute(
                "UPDATE quorumlog_outbox SET lease = ?, due_unix_ms = ?"
                " WHERE number = ? AND lease = ? AND due_unix_ms = ? AND is_open = 1",
                *(lease, now + int(lease_s * 1000), number, old_lease, due),
            )
            numbers.append(number)
    if not numbers:
        return []
    rows = await database.select(
        f"SELECT {', '.join(Message._fields)} FROM quorumlog_outbox"  # noqa: S608 - names and markers
        f" WHERE number IN ({markers(numbers)}) AND lease = ?",
        *numbers,
        lease,
    )
    claimed = sorted(Message(*row) for row in rows)
    for message in claimed:
        if message.reverse_url:  # if this relay crashes, the attempt's outcome is unknown
            await database.execute(
                "UPDATE quorumlog_outbox SET may_have_arrived = 1 WHERE number = ?", message.number
            )
    return claimed


async def _find_due(
    database: Database, condition: str, values: Sequence[str | int], count: int
) -> list[tuple[Any, ...]]:
    """Return the number, URL, lease and due time of messages that are due, each the oldest of its key."""
    oldest = await database.select(
        "SELECT number, url, lease, due_unix_ms, (SELECT MIN(number) FROM quorumlog_outbox first"  # noqa: S608
        " WHERE first.is_open = 1 AND first.message_key = message.message_key)"
        f" FROM quorumlog_outbox message WHERE {condition} ORDER BY due_unix_ms LIMIT {SCAN_ROWS}",
        *values,
    )
    found = sorted((number, *rest) for number, *rest, first in oldest if number == first)
    if found or len(oldest) < SCAN_ROWS:
        return found[:count]
    # All of those are blocked by earlier messages of their keys. This query scans a single index, so 100,000
    # messages behind a poison message cost little.
    return await database.select(
        "SELECT number, url, lease, due_unix_ms FROM quorumlog_outbox"  # noqa: S608 - only markers
        " WHERE number IN (SELECT MIN(number) FROM quorumlog_outbox WHERE is_open = 1 GROUP BY message_key)"
        f" AND {condition} ORDER BY number LIMIT ?",
        *values,
        count,
    )


def next_state(message: Message, result: AttemptResult) -> str:
    """Return the state of a message after an attempt. The package's docstring has the state table."""
    if message.state == ASKING:
        return {"SUCCESS": "sent", "FAILURE": REVERSING}.get(result.verdict, ASKING)
    if result.verdict == "SUCCESS":
        return "reversed" if message.state == REVERSING else "sent"
    if message.state == REVERSING or not message.reverse_url or result.verdict == "ONGOING":
        return message.state
    if result.verdict == "FAILURE":
        return REVERSING
    if message.failures + 1 < message.failures_max:
        return WAITING
    return ASKING if message.may_have_arrived or result.was_sent else REVERSING


async def record_result(database: Database, message: Message, result: AttemptResult, keep_s: float) -> None:
    """Write the result of an attempt and schedule the next one, unless the lease has been lost."""
    state = next_state(message, result)
    is_open = state not in FINAL_STATES
    failed = result.verdict not in ("SUCCESS", "ONGOING")
    failures = message.failures + failed if state == message.state else 0
    delay_s = keep_s
    if is_open:
        delay_s = 0 if state != message.state else backoff_s(failures, first_s=1, max_s=BACKOFF_S_MAX)
    await database.execute(
        "UPDATE quorumlog_outbox SET state = ?, is_open = ?, failures = ?, may_have_arrived = ?, reason = ?,"
        " lease = '', due_unix_ms = ? WHERE number = ? AND lease = ?",
        *(state, int(is_open), failures, int(message.may_have_arrived or result.was_sent)),
        _printable(result.reason) if is_open else "",
        now_ms() + int(delay_s * 1000),
        *(message.number, message.lease),
    )


async def remove_expired(database: Database) -> int:
    """Delete a batch of finished messages whose retention has expired, and return their number."""
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE is_open = 0 AND due_unix_ms <= ? LIMIT ?",
        now_ms(),
        _REMOVE_ROWS,
    )
    for (number,) in rows:
        await database.execute("DELETE FROM quorumlog_outbox WHERE number = ?", number)
    return len(rows)


def _printable(text: str) -> str:
    """Truncate and clean `text`, so that any database can store it and any terminal can show it."""
    return "".join(each if each.isprintable() else " " for each in text[:REASON_CHARACTERS_MAX])
