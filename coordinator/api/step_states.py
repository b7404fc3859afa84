"""The calls of a transaction as people see them: which ones matter, and what has become of each."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from coordinator.models.message import CHECK_BACKS
from coordinator.transaction import Attempt, Call, CallKey, CallStatus, Result, Status, Transaction
from quorumlog._protocol.redaction import redact_url

COMPENSATIONS: Final = ("compensate", "cancel", "rollback")
"""The operations that roll a step back. All others go forward."""

SKIPPED: Final = "skipped"
DONE_BY_HAND: Final = "done by hand"
SKIPPED_OR_DONE: Final = "skipped or done by hand"
"""Only the timeline tells the two apart for some operations, and it does not keep all entries."""

_REPAIRS: Final = {"skip": SKIPPED, "done": DONE_BY_HAND}
_FIRST_PHASE: Final = {"tcc": "reserved", "xa": "prepared, with its locks"}
"""What a branch has done before the decision."""


class Step(NamedTuple):
    """One call."""

    key: CallKey
    url: str
    """Without credentials. For a workflow, it is the name of the step."""
    call: Call
    state: str

    @property
    def is_rollback(self) -> bool:
        return self.key.op in COMPENSATIONS


def all_steps(transaction: Transaction, timeline: Sequence[Attempt]) -> list[Step]:
    """Return the calls that go forward, and then the compensations, beginning with the last."""
    repairs = {entry.op for entry in timeline if not entry.branch_id}
    keys = [CallKey(branch.branch_id, op) for branch in transaction.branches for op in branch.urls]
    ordered = [
        *(key for key in CHECK_BACKS if key in transaction.calls),
        *(key for key in keys if key.op not in COMPENSATIONS),
        *(key for key in reversed(keys) if key.op in COMPENSATIONS),
    ]
    return [
        Step(key, redact_url(transaction.url(key)), transaction.call(key), _state(transaction, key, repairs))
        for key in ordered
    ]


def _state(transaction: Transaction, key: CallKey, repairs: set[str]) -> str:
    """`repairs` are the actions of operators in the timeline, such as "skip 01/action"."""
    call = transaction.call(key)
    if call.status is CallStatus.SUCCEED:
        recorded = (state for how, state in _REPAIRS.items() if f"{how} {key}" in repairs)
        return next(recorded, "") or _how_ended(transaction, key)
    if call.status is CallStatus.FAILED and call.last_result is Result.REFUSED:
        return "refused"
    if call.is_running and not transaction.status.is_final:
        return "may have been called" if call.is_write_ahead else "called, no answer yet"
    if not call.attempts:
        return "never called" if transaction.status.is_final else "not called yet"
    result = call.last_result or "no answer"
    is_abandoned = transaction.status is Status.ABORTING and key.op not in COMPENSATIONS
    if call.status is CallStatus.FAILED or transaction.status.is_final or is_abandoned:
        return f"given up: {result}"
    return f"{result}, {call.failures} in a row" if call.failures else str(result)


def _how_ended(transaction: Transaction, key: CallKey) -> str:
    """Return the state of a call that counts as done, from the traces that an operator's repair leaves."""
    call = transaction.call(key)
    if call.has_run:
        return "done"
    if not call.ended_unix_ms:
        return "nothing to call"
    if key.op == "action":
        undo = transaction.call(CallKey(key.branch_id, "compensate"))
        return SKIPPED if undo.ended_unix_ms == call.ended_unix_ms and not undo.has_run else DONE_BY_HAND
    if call.last_result is Result.REFUSED:  # a barrier has found that the id was used before
        return "refused"
    return SKIPPED if key.op in COMPENSATIONS else SKIPPED_OR_DONE


def relevant(transaction: Transaction, steps: Sequence[Step]) -> list[Step]:
    """Omit the calls that were not made and, as things stand, never will be, and the empty compensation of a
    step that has none."""
    is_rollback = transaction.status in (Status.ABORTING, Status.FAILED) and transaction.model != "msg"
    needed = left_standing(transaction, steps)
    branches = {step.key.branch_id for step, _ in needed}

    def is_relevant(step: Step) -> bool:
        if step.is_rollback and not step.url and transaction.model != "workflow":
            return False
        if step.call.attempts or step.call.status is not CallStatus.PREPARED:
            return True
        if not step.is_rollback:
            return not is_rollback
        action = transaction.call(CallKey(step.key.branch_id, "action"))
        is_refused = transaction.model == "saga" and action.status is CallStatus.FAILED
        return is_rollback and (step.key.branch_id in branches or is_refused)

    return [*filter(is_relevant, steps)]


def left_standing(transaction: Transaction, steps: Sequence[Step]) -> Iterator[tuple[Step, str]]:
    """Yield the steps that would stay uncompensated if the transaction ended now, with what each has done."""
    ended: Mapping[str, Step] = {
        step.key.branch_id: step
        for step in steps
        if step.is_rollback and step.url and step.call.status is CallStatus.SUCCEED
    }
    for step in steps:
        undo = ended.get(step.key.branch_id)
        if step.is_rollback or step.state == SKIPPED or (undo and undo.call.has_run):
            continue
        if step.call.status is CallStatus.SUCCEED:
            yield step, step.state
        elif step.call.status is CallStatus.PREPARED and step.call.attempts:
            yield step, "called, perhaps done"
        elif transaction.model in _FIRST_PHASE:
            yield step, _FIRST_PHASE[transaction.model]


def compensations(transaction: Transaction, steps: Sequence[Step]) -> list[Step]:
    """Return the compensations that a rollback has yet to call."""
    branches = {step.key.branch_id for step, _ in left_standing(transaction, steps)}
    return [
        step
        for step in steps
        if step.is_rollback and step.key.branch_id in branches and step.call.status is CallStatus.PREPARED
    ]
