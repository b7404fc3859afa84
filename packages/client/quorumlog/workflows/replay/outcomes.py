"""A workflow's outcome, and its conversion to and from the outcome of a step that awaited it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ..._protocol.entries import Entry, Kind
from ..._protocol.stored_text import activate
from ...errors import Stopped


class Ended(NamedTuple):
    """The outcome of a finished workflow."""

    succeeded: bool
    text: str
    """The result as JSON, or the reason for the rollback."""
    is_stopped: bool = False
    """Whether an operator stopped the workflow without compensation."""
    ack: Mapping[str, str] | None = None
    """The coordinator's report on the ack policy, if the policy was not met."""
    is_rolled_back: bool = False
    """Whether its compensations are known to have run."""
    may_be_committed: bool | None = None
    """Whether some of its work may remain committed, or None if the coordinator did not report that."""
    is_missing: bool = False
    """Whether a child cancelled by a rollback is certain never to have been created."""
    refusal: str = ""
    """The class of the refusal that has rolled it back (`encode_for_parent`), if it is known."""

    @classmethod
    def of(cls, answer: Mapping[str, Any]) -> Ended:
        succeeded, is_stopped = answer["status"] == "succeed", answer["stopped"]
        text = activate(answer["text"], answer.get("shape")) if succeeded else answer["text"]
        ended = cls(succeeded, text, is_stopped, answer.get("ack"), not (succeeded or is_stopped))
        return ended._replace(
            may_be_committed=answer.get("may_be_committed"), refusal=answer.get("refusal", "")
        )


def encode_ended(gid: str, ended: Ended) -> Entry:
    """Convert a workflow's outcome to the journal entry of the step that awaited it.

    A workflow that an operator stopped was not compensated, so the step counts as failed rather than refused.
    """
    if ended.is_stopped:
        return Entry(**stopped_fields(Stopped(gid, ended.text)))
    kind: Kind = "done" if ended.succeeded else "refused"
    return Entry(kind, data=ended.text, may_be_committed=int(bool(ended.may_be_committed)))


def decode_ended(gid: str, outcome: Entry) -> Ended:
    """Convert a step's journal entry back to the outcome of the workflow that it awaited."""
    if outcome.kind == "failed":
        return Ended(False, outcome.data.removeprefix(str(Stopped(gid, ""))), is_stopped=True)
    return Ended(
        outcome.kind == "done", outcome.data, may_be_committed=bool(outcome.may_be_committed) or None
    )


def stopped_fields(error: Stopped) -> dict[str, Any]:
    return {"kind": "failed", "data": str(error), "error": f"{Stopped.__module__}:Stopped", "unsure": 1}


def to_step_outcome(step: Entry, ended: Entry) -> Entry:
    """Return the step outcome that the coordinator's `ended` entry represents."""
    outcome = encode_ended(ended.name, Ended(ended.type == "succeeded", ended.data, ended.type == "stopped"))
    return step._replace(
        kind=outcome.kind,
        data=outcome.data,
        error=outcome.error,
        unsure=outcome.unsure,
        attempts=1,
        may_be_committed=ended.may_be_committed,
        metadata="" if step.kind == "call" else ended.metadata,
    )
