"""tx top: shows the state of a coordinator on one screen, and keeps it up to date."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.console.format import clock, columns, parse_time
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.screen import full_screen
from quorumlog_cli.tx.client import CoordinatorClient, Json, RequestError
from quorumlog_cli.tx.rendering import (
    LIST_HEADER,
    PARTICIPANTS_HEADER,
    list_rows,
    participant_rows,
    shown_status,
)

_ROWS_MAX: Final = 10
"""The maximum number of rows per table. The longest-waiting transactions come first."""

_SLOW_S: Final = 10
"""The age at which a transaction is shown as slow. Most take milliseconds."""

_RATE_WINDOW_S: Final = 60


def snapshot(client: CoordinatorClient) -> Json:
    """Fetch everything that a screen shows. Raises RequestError."""
    oldest_first = [("order", "oldest"), ("limit", str(_ROWS_MAX))]
    return {
        "status": client.status(),
        "attention": client.transactions([("attention", "true"), *oldest_first])["transactions"],
        "slow": client.transactions([("stuck", f"{_SLOW_S}s"), *oldest_first])["transactions"],
        "newest": client.transactions([("limit", "100")])["transactions"],
    }


def watch(client: CoordinatorClient, output: Output, interval_s: float) -> None:
    """Update the screen until Ctrl-C. Raises RequestError if the first request fails."""
    lines = list(frame(snapshot(client), client.address, client.now))
    with full_screen(output) as show, suppress(KeyboardInterrupt):
        while True:
            show(lines)
            time.sleep(interval_s)
            try:
                lines = list(frame(snapshot(client), client.address, client.now))
            except RequestError as error:
                lines[0] = printable(f"{error} (showing the last known state)")


def frame(data: Json, address: str, now: datetime) -> Iterator[str]:
    """Yield the lines of one screen, most important first."""
    status = data["status"]
    executors = printable(", ".join(status["executors"]) or "nobody")
    yield f"{clock(now, now)}  node {printable(status['node'])} at {address}, executors: {executors}"
    yield f"{status['unfinished']} unfinished, {status['attention']} of them in need of attention"
    yield _rate(data["newest"], now)
    if obstacle := status.get("obstacle", "the coordinator is paused" if status["is_paused"] else ""):
        yield f"!! {printable(obstacle)}"
    shown = {transaction["gid"] for transaction in data["attention"]}
    slow = [transaction for transaction in data["slow"] if transaction["gid"] not in shown]
    for title, transactions in (
        ("needs attention", data["attention"]),
        (f"unfinished after {_SLOW_S} s", slow),
    ):
        if transactions:
            yield ""
            yield f"{title.upper()}, the oldest first"
            yield from columns([LIST_HEADER, *list_rows(transactions, now)])
    if status["participants"]:
        yield ""
        rows = list(participant_rows(status["participants"], now))
        yield from columns([PARTICIPANTS_HEADER, *rows[:_ROWS_MAX]])
        if len(rows) > _ROWS_MAX:
            yield f"and {len(rows) - _ROWS_MAX} more"


def _rate(newest: list[Json], now: datetime) -> str:
    """Describe the rate of new transactions, and the statuses of the latest ones."""
    ages_s = [(now - parse_time(transaction["created"])).total_seconds() for transaction in newest]
    recent = [each for each, age_s in zip(newest, ages_s, strict=True) if age_s < _RATE_WINDOW_S]
    if not recent:
        return "none started in the last minute"
    window_s = _RATE_WINDOW_S if len(recent) < 100 else max(ages_s[-1] - ages_s[0], 0.001)
    counts = Counter(map(shown_status, recent))
    breakdown = ", ".join(f"{count} {status}" for status, count in counts.most_common())
    return f"{len(recent) / window_s:.1f} new per second (of the last {len(recent)}: {breakdown})"
