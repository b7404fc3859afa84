"""The coordinator's responses to a worker's commands. The `is` field gives the type of a response."""

from collections.abc import Mapping, Sequence
from typing import Any

from .starts import FOR_BARRIERS
from .state import Run, Status
from .stored_text import take_shape

type Json = dict[str, Any]


def claimed(run: Run, function: str, arguments: str, attention: str, hashes: Mapping[str, str]) -> Json:
    """Report that the worker owns the workflow. The caller adds the `journal` and trace context fields."""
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
    """Return the fields that send journal entries to the owner. `timer_ms` is the time to the next timer."""
    fields: Json = {"entries": entries, "length": run.length}
    if timer_ms is not None:
        fields["timer_ms"] = timer_ms
    return fields


def busy(trouble: str = "", *, needs_attention: bool = False) -> Json:
    """Report that the workflow is running elsewhere or is queued. `trouble` says why waiting is futile."""
    answer: Json = {"is": "busy", "trouble": trouble}
    return {**answer, "needs_attention": True} if needs_attention else answer


def taken(arguments: str) -> Json:
    """Report that a workflow with this id and function exists, but its serialized `arguments` differ."""
    return {"is": "taken", "arguments": arguments}


def ended(
    status: Status, text: str, *, is_stopped: bool, may_be_committed: bool, started_by: str, refusal: str
) -> Json:
    """Report that the workflow finished. `text` is the JSON result or the rollback reason."""
    answer: Json = {"is": "ended", "status": status, "text": text, "stopped": is_stopped}
    if status is Status.SUCCEED and "\n" in text:  # a client in another language expects only JSON
        answer["text"], answer["shape"] = take_shape(text)
    if status is Status.FAILED:
        answer |= {"may_be_committed": may_be_committed} | ({"refusal": refusal} if refusal else {})
    return {**answer, "started_by": started_by} if started_by else answer


def over(status: Status | None = None, *, is_stopped: bool = False, may_be_committed: bool = True) -> Json:
    """Tell a parent that is rolling back not to wait for a workflow: it has finished, or is not its child."""
    answer = {"is": "over", "stopped": is_stopped}
    if status is Status.FAILED and not is_stopped:
        return {**answer, "rolled_back": True, "may_be_committed": may_be_committed}
    return {**answer, "succeeded": True} if status is Status.SUCCEED else answer


def missing() -> Json:
    """Like `over`, but for a workflow that was never created."""
    return {**over(), "missing": True}


def error(status: int, text: str, *, is_retryable: bool) -> Json:
    """Report that the command was rejected. `status` is an HTTP status code."""
    return {"is": "error", "status": status, "error": text, "retry": is_retryable}
