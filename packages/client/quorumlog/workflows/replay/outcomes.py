"""Converts between the end of a workflow and the outcome of a step that has awaited it."""

from __future__ import annotations

from typing import Any

from ..._protocol.entries import Entry, Kind
from ...errors import Stopped
from ..journal.journal import Ended


def entry_of(gid: str, ended: Ended) -> Entry:
    """A workflow that an operator has stopped may have had effects, so it has failed and not refused."""
    if ended.is_stopped:
        return Entry(**stopped_fields(Stopped(gid, ended.text)))
    kind: Kind = "done" if ended.succeeded else "refused"
    return Entry(kind, data=ended.text, may_be_committed=int(bool(ended.may_be_committed)))


def ended_of(gid: str, outcome: Entry) -> Ended:
    if outcome.kind == "failed":
        return Ended(False, outcome.data.removeprefix(str(Stopped(gid, ""))), is_stopped=True)
    return Ended(
        outcome.kind == "done", outcome.data, may_be_committed=bool(outcome.may_be_committed) or None
    )


def stopped_fields(error: Stopped) -> dict[str, Any]:
    return {"kind": "failed", "data": str(error), "error": f"{Stopped.__module__}:Stopped", "unsure": 1}


def outcome_of(step: Entry, ended: Entry) -> Entry:
    """Return the outcome for which the coordinator's entry `ended` stands."""
    outcome = entry_of(ended.name, Ended(ended.type == "succeeded", ended.data, ended.type == "stopped"))
    return step._replace(
        kind=outcome.kind,
        data=outcome.data,
        error=outcome.error,
        unsure=outcome.unsure,
        attempts=1,
        may_be_committed=ended.may_be_committed,
    )
