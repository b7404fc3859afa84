"""Formats the schedules of workflows as a table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.console.format import parse_time, until
from quorumlog_cli.tx.client import Json

HEADER: Final = ("SCHEDULE", "SERVICE", "WORKFLOW", "WHEN", "NEXT")


def rows(schedules: Sequence[Json], now: datetime) -> Iterator[Sequence[str]]:
    for each in schedules:
        then = until(parse_time(each["next"]), now) if each["next"] else f"paused by {each['paused_by']}"
        when = f"{each['cron']} ({each['zone']})"
        yield tuple(map(printable, (each["name"], each["service"], each["workflow"], when, then)))
