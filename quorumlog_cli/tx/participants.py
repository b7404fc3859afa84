"""Describes the state of participants: their concurrency limits, wait queues and circuit breakers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from quorumlog._protocol import grpc_calls
from quorumlog._text.printable import printable
from quorumlog_cli.console.format import duration, parse_time, short, until
from quorumlog_cli.tx.client import Json

PARTICIPANTS_HEADER: Final = ("PARTICIPANT", "ROUTE", "CALLS", "WAITING", "STATE")


def why_blocked(participant: Json, now: datetime) -> str:
    """Say why calls to a participant have to wait: it is failing, or other calls are queued for it."""
    if participant["failing_since"]:
        since = parse_time(participant["failing_since"])
        failing_for = duration((now - since).total_seconds())
        return f"has been failing for {failing_for}: {short(participant['reason'])}"
    return f"is busy, with {participant['waiting']} queued"


def participant_rows(participants: Sequence[Json], now: datetime) -> Iterator[Sequence[str]]:
    """Yield a row for each address, and for each route that is failing or has a queue."""
    failing = {each["address"] for each in participants if each.get("failing_since")}
    partly_failing = {_split(address)[0] for address in failing}
    for each in participants:
        address, route = _split(each["address"])
        if address in failing and each["address"] not in failing:
            continue  # this route only waits for its address
        yield (
            printable(address),
            printable(route),
            f"{each['running']} of {each['limit']}",
            str(each.get("waiting") or ""),
            _problem(each, now) or ("its other routes work" if address in partly_failing else "works"),
        )


def _split(participant: str) -> tuple[str, str]:
    """Return the address of a participant, and the path if it is a single route."""
    if method := grpc_calls.method_of(participant):
        return participant.removesuffix(method), method
    if grpc_calls.URL.fullmatch(participant):  # etcd:///NAME has a slash, but no path
        return participant, ""
    scheme, _, rest = participant.partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}://{host}", slash + path


def _problem(participant: Json, now: datetime) -> str:
    """Say what is wrong with a participant; "" if nothing is."""
    if participant.get("failing_since"):
        again = until(parse_time(participant["paused_until"]), now)
        return f"{why_blocked(participant, now)}; next probe {again}"
    if not participant["is_open"]:  # the field means "open for calls"
        return "circuit breaker open"
    return "at its concurrency limit" if participant["running"] >= participant["limit"] else ""
