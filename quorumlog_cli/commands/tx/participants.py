"""Describes the services that take part in transactions: whether they are called, and why not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from kvstore.printable import printable
from quorumlog_cli.commands.tx.client import Json
from quorumlog_cli.commands.tx.format import duration, parse_time, short, until

PARTICIPANTS_HEADER: Final = ("PARTICIPANT", "ROUTE", "CALLS", "WAITING", "STATE")


def trouble(participant: Json, now: datetime) -> str:
    """Say why a participant gets no calls at the moment, or no more."""
    if participant["failing_since"]:
        since = parse_time(participant["failing_since"])
        return f"has failed for {duration((now - since).total_seconds())}: {short(participant['reason'])}"
    return f"is busy: {participant['waiting']} wait for their turn"


def participant_rows(participants: Sequence[Json], now: datetime) -> Iterator[Sequence[str]]:
    """Describe participants, and single routes of them."""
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
    scheme, _, rest = participant.partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}://{host}", slash + path


def _problem(participant: Json, now: datetime) -> str:
    """Say what is wrong with a participant; "" if nothing is."""
    if participant.get("failing_since"):
        again = until(parse_time(participant["paused_until"]), now)
        return f"{trouble(participant, now)}; tried again {again}"
    if not participant["is_open"]:
        return "gets no calls: it has failed"
    return "busy" if participant["running"] >= participant["limit"] else ""
