"""Builds the answers to the commands of a batch. The field `is` says what kind of answer it is."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from .starts import FOR_BARRIERS
from .state import Run, Status

Json: TypeAlias = dict[str, Any]


def claimed(run: Run, function: str, arguments: str, attention: str, hashes: Mapping[str, str]) -> Json:
    """The worker owns the workflow. The fields of `journal` and those of a trace context complete this."""
    return {
        "is": "claimed",
        "claim": run.starts,
        "appended": run.appended,
        "expiries": run.expiries,
        "due": run.due,
        "function": function,
        "arguments": arguments,
        "generation": run.generation,
        "attention": attention,
        **{name: hashes[name] for name in FOR_BARRIERS if hashes.get(name)},
        **({"holds": [*run.holds]} if run.holds else {}),
    }


def journal(run: Run, entries: Sequence[Json], timer_ms: int | None) -> Json:
    """The fields that give an owner stored entries, and the time until its next timer is due."""
    fields: Json = {"entries": entries, "length": run.length}
    if timer_ms is not None:
        fields["timer_ms"] = timer_ms
    return fields


def busy(trouble: str = "", *, needs_attention: bool = False) -> Json:
    """The workflow goes on elsewhere, or later. `trouble` says why the caller should stop waiting."""
    answer: Json = {"is": "busy", "trouble": trouble}
    return {**answer, "needs_attention": True} if needs_attention else answer


def taken(arguments: str) -> Json:
    """The id belongs to a workflow of the same function, whose arguments have another text."""
    return {"is": "taken", "arguments": arguments}


def ended(status: Status, text: str, *, is_stopped: bool, may_be_committed: bool, started_by: str) -> Json:
    """The workflow has ended. `text` is the result as JSON, or the reason for the rollback."""
    answer: Json = {"is": "ended", "status": status, "text": text, "stopped": is_stopped}
    if status is Status.FAILED:
        answer["may_be_committed"] = may_be_committed
    return {**answer, "started_by": started_by} if started_by else answer


def over(status: Status | None = None, *, is_stopped: bool = False, may_be_committed: bool = True) -> Json:
    """A rollback need not wait for a workflow: it has ended, or is no child."""
    answer = {"is": "over", "stopped": is_stopped}
    if status is Status.FAILED and not is_stopped:
        return {**answer, "rolled_back": True, "may_be_committed": may_be_committed}
    return {**answer, "succeeded": True} if status is Status.SUCCEED else answer


def missing() -> Json:
    """A rollback need not wait for a workflow, since none with its id was ever created."""
    return {**over(), "missing": True}


def error(status: int, text: str, *, is_retryable: bool) -> Json:
    """The command is refused. `status` is as in HTTP."""
    return {"is": "error", "status": status, "error": text, "retry": is_retryable}
