"""Names the cause for which a transaction needs attention, so that an outage is one notice and one line.

Transactions share a cause if and only if the same repair fixes them:

    a participant fails    its address or route               http://pay:80/orders/*/take
    a workflow fails       its function, step and exception   workflow order of shop: KeyError in charge

A service is one cause if several of its routes fail and none answers.

Notices reach people who have no token, so a cause never includes a workflow's exception message, which may
contain any value.
"""

from enum import StrEnum
from typing import Final, NamedTuple

from coordinator.models import MODELS
from coordinator.participants.reports import Participant
from coordinator.participants.target import address_of, route_of
from coordinator.reasons import Reason
from coordinator.storage.workflows import call_of
from coordinator.transaction import CallKey, Transaction
from quorumlog._protocol.state import Run

SUMMARY_CHARACTERS_MAX: Final = 200


class Kind(StrEnum):
    PARTICIPANT = "participant"
    HOLD = "hold"
    """A restore has held a workflow. Each needs a decision of its own."""
    ERROR = "error"


class Cause(NamedTuple):
    name: str
    kind: Kind
    since_unix_ms: int
    """Since when the participant has been failing, or else since when the transaction has been stuck."""


def cause_of(
    transaction: Transaction, participant: Participant | None, now: int, run: Run | None = None
) -> Cause:
    """Return the cause of a transaction that needs attention. `participant` is the one that it waits for,
    `now` a time of the coordinator's clock, and `run` the state of a workflow."""
    if transaction.last_error:
        name = workflow_failure(transaction) or _summary(transaction.redact(transaction.last_error))
        is_held = Reason(transaction.last_error, run).is_held
        return Cause(name, Kind.HOLD if is_held else Kind.ERROR, transaction.updated_unix_ms)
    if questions := transaction.questions():
        route = route_of(transaction.url(CallKey(questions[0].step, "compensate")))
        return Cause(f"{route} has found no record of its action", Kind.ERROR, _last_progress(transaction))
    if participant is not None and participant.failing_since_unix_ms:
        name = address_of(participant.address) if participant.is_service_down else participant.address
        return Cause(name, Kind.PARTICIPANT, participant.failing_since_unix_ms)
    awaited = MODELS[transaction.model].next_calls(transaction, now) or transaction.calls
    # A message's check-back can return inconclusive responses without ever failing.
    key = max(awaited, key=lambda key: (transaction.call(key).failures, transaction.call(key).attempts))
    return Cause(route_of(transaction.url(key)), Kind.PARTICIPANT, _last_progress(transaction))


def _last_progress(transaction: Transaction) -> int:
    """Return the Unix time at which a transaction began, or its last call ended."""
    return max([transaction.created_unix_ms, *(call.ended_unix_ms for call in transaction.calls.values())])


def workflow_failure(transaction: Transaction) -> str | None:
    """Summarize a workflow's failure without revealing its values; None if it is not a failing workflow."""
    call = call_of(transaction)
    if call is None or not transaction.last_error:
        return None
    return f"workflow {call.function} of {call.service}: {_summary(transaction.last_error)}"


def _summary(report: str) -> str:
    """Return the part of a report that is common to all workflows that fail the same way."""
    reason = Reason(report)
    step = reason.failing_step
    summary = (
        f"{step.error} in {route_of(step.name.replace('***@', '')) or step.name}" if step else reason.gist
    )
    return summary[:SUMMARY_CHARACTERS_MAX] or "an error"
