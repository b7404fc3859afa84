"""What a rollback has left of a transaction's effects, and how a workflow's journal shows that.

An initiator may repeat the work under a new id only if nothing is left. So that needs proof: every call that
may have had an effect was refused, or its compensation has run. `coordinator.models` has the same rule for
the other kinds of transactions.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Final

from .entries import ORIGINS_OF_CALLS, Entry, kinds
from .refusals import WORK_MAY_STAND, Refusal
from .state import ROLLBACK, Run

_WRITES: Final = ("transaction", "post")
"""The types of steps that exist to change something. They pass a barrier."""
_CALLS: Final = ("start", "run", "send", "cancel")
_MAY_WRITE: Final = (*_WRITES, *_CALLS, "step")
_BEGINNINGS: Final = kinds("begun", "call", "done")
_FAILURES: Final = kinds("refused", "failed")


class Effects(StrEnum):
    """What is left after a rollback. Anything but NONE means that work may be committed."""

    NONE = "none"
    POSSIBLE = "possible"
    """A step has finished that the program has given no compensation, or there is no proof either way."""
    UNEXPECTED = "unexpected"
    """Work may stand that the program could take for undone: a call was skipped or has no known outcome, or
    the rollback does not reach an earlier run, or what a restore has lost."""


def with_warning(reason: str, effects: Effects | None, *, is_stopped: bool) -> str:
    """Return the reason for a rollback, with a warning if work may stand that the caller could take for
    undone. A reason that says so already stays as it is, so the warning is not repeated when it is passed on.
    """
    if effects is not Effects.UNEXPECTED or is_stopped or Refusal.parse(reason).work_may_stand:
        return reason
    return "; ".join(filter(None, (reason, WORK_MAY_STAND)))


def effects_of_workflow(run: Run, journal: Sequence[Entry], *, reported: bool, is_restored: bool) -> Effects:
    """Return what the rollback of a workflow has left.

    Args:
        run: Its last state.
        journal: All its entries.
        reported: Its worker's answer for what the journal lacks: how its children have ended, and steps that
            are recorded only at their end.
        is_restored: Whether it may repeat a workflow that a restore has lost.
    """
    standing = [*_standing(journal)]
    if run.generation or any(step.type in _WRITES and step.kind != "done" for step in standing):
        return Effects.UNEXPECTED
    if is_restored and not _rules_out_lost_work(journal):
        return Effects.UNEXPECTED
    has_gaps = any(
        entry.kind == "rewound" or (entry.kind == "converted" and entry.start) for entry in journal
    )
    return Effects.POSSIBLE if standing or reported or has_gaps else Effects.NONE


def _standing(journal: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the steps that may have had an effect, and were neither refused nor compensated.

    Calls of a child are left out, since what stands of them depends on how the child has ended.
    """
    children = {entry.name for entry in journal if entry.kind == "child"}
    of_children = {
        entry.id for entry in journal if entry.kind in ("child", "request", "call") and entry.name in children
    }
    undone = {entry.id for entry in journal if entry.kind == "undone"}
    steps: dict[str, Entry] = {}
    for entry in journal:
        if entry.kind == "request" and entry.id and not entry.undo:  # even a step that refuses later
            if entry.type in ("start", "send") and entry.name not in children and entry.id not in undone:
                yield entry
        elif entry.kind == "rewound":  # the steps that run again have the same ids
            yield from (step for step in steps.values() if not step.undo)
        elif entry.kind in _BEGINNINGS or (entry.kind in _FAILURES and _may_have_had_effect(entry)):
            is_only_a_call = entry.type in _CALLS or entry.origin in ORIGINS_OF_CALLS
            if entry.type in _MAY_WRITE and not (is_only_a_call and entry.id in of_children):
                steps[entry.id] = entry
        elif entry.kind in _FAILURES or entry.kind == "undone":
            steps.pop(entry.id, None)
    yield from steps.values()


def _may_have_had_effect(failure: Entry) -> bool:
    """Return whether a step may have had an effect. A barrier's refusal also speaks for earlier attempts."""
    is_settled = failure.kind == "refused" and failure.type in _WRITES
    return bool(failure.may_be_committed or (failure.unsure and not is_settled))


def _rules_out_lost_work(journal: Sequence[Entry]) -> bool:
    """Return whether a barrier has had the chance to report an earlier use, and no operator overruled it."""
    is_released = any(entry.kind == "retry" and entry.type == ROLLBACK for entry in journal)
    return not is_released and any(entry.type in _WRITES for entry in journal)
