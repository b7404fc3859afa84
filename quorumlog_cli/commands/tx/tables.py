"""Formats causes, workflow workers, functions and schedules as tables."""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.commands.tx.options import STATES
from quorumlog_cli.console.format import columns, duration, parse_time, short, until
from quorumlog_cli.console.hints import client_program
from quorumlog_cli.tx.client import Json

_WORKERS_HEADER: Final = ("SERVICE", "WORKER", "HOST", "RUNNING", "FUNCTIONS")
_FUNCTIONS_HEADER: Final = ("SERVICE", "FUNCTION", "WORKERS", *map(str.upper, STATES), "REMARK")
SCHEDULES_HEADER: Final = ("SCHEDULE", "SERVICE", "WORKFLOW", "WHEN", "NEXT")


def cause_lines(causes: Sequence[Json], now: datetime, *, is_table: bool) -> Iterator[str]:
    """Yield a line for each cause. In a table, an example and the command that lists its members follow."""
    for cause in causes:
        lasted = duration((now - parse_time(cause["since"])).total_seconds())
        yield f"{printable(cause['summary'])}, for {lasted}"
        if is_table:
            yield f"  such as {short(cause['example'])}: {short(cause['reason'])}"
            yield f"  {client_program()} tx list --cause {printable(shlex.quote(cause['cause']))}"
    if is_table and not causes:
        yield "Nothing needs attention."


def census_lines(kind: str, items: Sequence[Json], *, is_table: bool) -> Iterable[str]:
    """Format a listing of "workers" or "functions"."""
    header, row = (_WORKERS_HEADER, _worker_row) if kind == "workers" else (_FUNCTIONS_HEADER, _function_row)
    if not is_table:
        return (", ".join(row(item)) for item in items)
    return columns([header, *map(row, items)]) if items else [f"No {kind.removesuffix('s')} matches."]


def _worker_row(worker: Json) -> tuple[str, ...]:
    functions = "any" if worker["functions"] is None else ", ".join(worker["functions"]) or "none"
    names = (worker["service"], worker["id"], worker["host"] or "unknown")
    return *map(printable, names), str(worker["running"]), short(functions)


def _function_row(function: Json) -> tuple[str, ...]:
    names = (function["service"], function["function"] or "(unknown)")
    return *map(printable, names), *(str(function[name]) for name in ("workers", *STATES)), _remark(function)


def _remark(function: Json) -> str:
    if function["unserved"]:
        return "NO WORKER DEFINES IT" + (", so its schedules start nothing" if function["schedules"] else "")
    return ", ".join(f"{limit}={function[limit]}" for limit in ("at_once", "per_minute") if function[limit])


def schedule_rows(schedules: Sequence[Json], now: datetime) -> Iterator[Sequence[str]]:
    for item in schedules:
        next_run = until(parse_time(item["next"]), now) if item["next"] else f"paused by {item['paused_by']}"
        when = f"{item['cron']} ({item['zone']})"
        yield tuple(map(printable, (item["name"], item["service"], item["workflow"], when, next_run)))
