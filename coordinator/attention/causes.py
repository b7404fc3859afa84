"""Names the cause for which a transaction needs attention. Notices are grouped by it (`alerts.py`).

Failures that one repair ends have the same cause, and others have different ones:

    a participant fails    its address or route               http://pay:80/orders/*/take
    a workflow fails       its function, step and exception   workflow order of shop: KeyError in charge

People without a token read notices. So these never have the message of a workflow's exception, which may
quote any value.
"""

from __future__ import annotations

import re
from typing import Final

from coordinator.participants import Participant, route_of
from coordinator.storage.workflows import call_of
from coordinator.transaction import Transaction
from quorumlog._protocol.redaction import redact

SUMMARY_CHARACTERS_MAX: Final = 200

_FAILING_STEP: Final = re.compile(r"\S+, (?P<step>.+?): \d+ failures in a row, the last one: (?P<error>\w+)")
"""How workers report a step that keeps failing."""
_FIRST_CLAUSE: Final = re.compile(r"""(?:(?![.,]\s)[^:('"\[{\n])*""")
"""The class of an exception, or our own words up to where they quote something."""
_NUMBER: Final = re.compile(r"\b\d[\d.]*")


def cause_of(transaction: Transaction, participant: Participant | None) -> str:
    """Return the cause of a transaction that needs attention. `participant` is the one that it waits for."""
    if failure := workflow_failure(transaction):
        return failure
    calls = transaction.calls
    if participant is not None and participant.failing_since_unix_ms:
        return participant.address
    if not calls:
        return _summary(transaction.last_error)
    # The check-back of a message may give unclear answers without ever failing.
    key = max(calls, key=lambda key: (calls[key].failures, calls[key].attempts))
    return route_of(transaction.url(key))


def workflow_failure(transaction: Transaction) -> str:
    """Return how a workflow fails, without any of its values; "" for anything else."""
    call = call_of(transaction)
    if call is None or not transaction.last_error:
        return ""
    return f"workflow {call.function} of {call.service}: {_summary(transaction.last_error)}"


def failing_step(report: str) -> str:
    """Return the name or the URL of the step that a worker reports as failing; "" if it reports none."""
    failing = _FAILING_STEP.match(report)
    return redact(failing["step"]) if failing else ""


def _summary(report: str) -> str:
    """Return the part of a report that is the same for all workflows that fail in the same way."""
    if failing := _FAILING_STEP.match(report):
        step = failing_step(report)
        summary = f"{failing['error']} in {route_of(step.replace('***@', '')) or step}"
    else:
        clause = _FIRST_CLAUSE.match(report)
        summary = _NUMBER.sub("N", clause[0].strip() if clause else "")
    return summary[:SUMMARY_CHARACTERS_MAX] or "an error"
