"""Judges the calls that a transaction has made, in their order, against the status that it has reached."""

import json
import math
from collections import defaultdict
from dataclasses import dataclass, field

OPS = {
    "saga": ("action", "action", "compensate"),
    "tcc": ("try", "confirm", "cancel"),
    "xa": ("action", "commit", "rollback"),
    "msg": ("action", "action", None),
}
"""By kind: the operations that begin the work of a branch, complete it, and undo it."""


@dataclass
class Transaction:
    """What its initiator knows."""

    gid: str
    kind: str
    branches: list[str]
    began_s: float
    timeout_s: float = math.inf
    clock_error_s: float = 0.0
    """How far the clocks of the coordinator's nodes may have been apart when it began."""
    decided_s: float = math.inf
    """When the initiator ended its block, or committed the local transaction of a message."""
    is_given_up: bool = False
    """Whether the initiator has left a block with an error, other than the news of a rollback."""
    told_of_rollback_s: float = math.inf
    statuses: set[str | None] = field(default_factory=lambda: {"succeed", "failed", None})
    """The final statuses that fit the answers so far. None is for a transaction that was never stored."""

    def payload(self, branch):
        return {"of": self.gid, "branch": branch}


def problems(transaction, status, calls):
    """Yield what is wrong with a transaction that has the final `status`, after `calls`."""
    if status not in transaction.statuses:
        yield "its initiator was told otherwise"
    if status is None and calls:
        yield "it is not stored, and has run"
    yield from _check_requests(transaction, calls)
    yield from _check_outcome(transaction, status, calls)
    yield from _check_order(transaction, calls)


def _check_requests(transaction, calls):
    epochs = defaultdict(set)
    for call in calls:
        has_payload = call.op not in ("msg", "commit", "rollback")
        if has_payload and json.loads(call.body) != transaction.payload(call.branch):
            yield f"{call} has another payload"
        epochs[call.branch, call.op, call.attempt].add(call.epoch)
        if len(epochs[call.branch, call.op, call.attempt]) > 1:
            yield f"{call} has the number of another executor's attempt"


def _done_s(calls, branch, op):
    """Return when an operation first succeeded."""
    answered = (each for each in calls if (each.branch, each.op, each.status) == (branch, op, 200))
    return min((each.answered_s for each in answered), default=math.inf)


def _check_outcome(transaction, status, calls):
    begin, complete, undo = OPS[transaction.kind]
    ops = {call.op for call in calls}
    if status == "succeed":
        if undo in ops:
            yield f"it has succeeded despite a {undo}"
        for branch in transaction.branches:
            if _done_s(calls, branch, complete) == math.inf:
                yield f"it has succeeded without {complete} {branch}"
    elif transaction.kind == "msg":
        if transaction.decided_s < math.inf:
            yield "its sender has committed, and it is not delivered"
    elif status == "failed":
        if complete != begin and complete in ops:
            yield f"it has failed despite a {complete}"
        for call in calls:
            if call.op == begin and _done_s(calls, call.branch, undo) == math.inf:
                yield f"it has failed, and {call} is not undone"
        undone_s = min(
            [transaction.told_of_rollback_s, *(call.arrived_s for call in calls if call.op == undo)]
        )
        # Unlike the coordinator, an initiator does not retry a call that has failed.
        refusals = (call for call in calls if call.status == 409 or (call.status == 500 and not call.epoch))
        is_refused = any(call.answered_s < undone_s for call in refusals)
        is_overdue = undone_s >= transaction.began_s + transaction.timeout_s - transaction.clock_error_s
        if not (is_refused or transaction.is_given_up or (is_overdue and transaction.timeout_s < math.inf)):
            yield "it was rolled back without cause"


def _check_order(transaction, calls):
    begin, complete, undo = OPS[transaction.kind]
    is_sequential, first_undo = begin == complete, None
    for call in calls:
        if call.op == complete and transaction.kind != "saga" and call.arrived_s < transaction.decided_s:
            yield f"{call} came before the initiator's decision"
        if call.op == begin and is_sequential:
            for earlier in (each for each in transaction.branches if each < call.branch):
                if call.arrived_s < _done_s(calls, earlier, begin):
                    yield f"{call} came before {begin} {earlier} was done"
            # An executor that was replaced may still make a call.
            if first_undo and call.epoch >= first_undo.epoch:
                yield f"{call} came after {first_undo}"
        if call.op == undo and is_sequential:
            first_undo = first_undo or call
            for later in (each for each in calls if each.op == begin and each.branch > call.branch):
                if call.arrived_s < _done_s(calls, later.branch, undo):
                    yield f"{call} came before {later} was undone"
