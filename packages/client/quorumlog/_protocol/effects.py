"""The effects that survive a transaction's rollback, and how to derive them from a workflow's journal.

An initiator may repeat the work under a new id only if no effects remain. This requires proof that every call
that may have had an effect was refused or compensated. `coordinator.models` applies the same rule to the
other transaction types.
"""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Final

from .entries import ORIGINS_OF_CALLS, Entry, kinds
from .refusals import WORK_MAY_STAND, Refusal
from .state import ROLLBACK, Run

_WRITES: Final = ("transaction", "post")
"""The types of steps that write through a barrier, which deduplicates them (`barrier.py`)."""
_CALLS: Final = ("start", "run", "send", "cancel")
_MAY_WRITE: Final = (*_WRITES, *_CALLS, "step")
_START_KINDS: Final = kinds("begun", "call", "done")
_FAILURE_KINDS: Final = kinds("refused", "failed")


class Effects(StrEnum):
    """The effects remaining after a rollback. Anything but NONE means that work may be committed."""

    NONE = "none"
    POSSIBLE = "possible"
    """A step without a compensation finished, or there is no proof either way."""
    UNEXPECTED = "unexpected"
    """The program expects the work to be undone, but it may still be committed. Either a call was skipped or
    has an unknown outcome, or the rollback does not cover an earlier run or work lost in a restore."""


def with_warning(reason: str, effects: Effects | None, *, is_stopped: bool) -> str:
    """Append a warning to a rollback reason if the effects are UNEXPECTED and it does not already say so."""
    if effects is not Effects.UNEXPECTED or is_stopped or Refusal.parse(reason).work_may_stand:
        return reason
    return "; ".join(filter(None, (reason, WORK_MAY_STAND)))


def effects_of_workflow(run: Run, journal: Sequence[Entry], *, reported: bool, is_restored: bool) -> Effects:
    """Return the effects that remain after a workflow's rollback.

    Args:
        run: The workflow's final state.
        journal: The complete journal.
        reported: Whether the worker reported effects that the journal does not show: those of children, and
            those of steps that are recorded only on completion.
        is_restored: Whether the workflow may be a repeat of one lost in a restore.
    """
    remaining = [*_uncompensated_steps(journal)]
    if run.generation or any(step.type in _WRITES and step.kind != "done" for step in remaining):
        return Effects.UNEXPECTED
    if is_restored and not _rules_out_lost_work(journal):
        return Effects.UNEXPECTED
    has_gaps = any(
        entry.kind == "rewound" or (entry.kind == "converted" and entry.start) for entry in journal
    )
    return Effects.POSSIBLE if remaining or reported or has_gaps else Effects.NONE


def _uncompensated_steps(journal: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the steps that may have had an effect, and were neither refused nor compensated.

    Calls to a child are omitted, since their effects depend on the child's outcome.
    """
    children = {entry.name for entry in journal if entry.kind == "child"}
    child_call_ids = {
        entry.id for entry in journal if entry.kind in ("child", "request", "call") and entry.name in children
    }
    undone = {entry.id for entry in journal if entry.kind == "undone"}
    steps: dict[str, Entry] = {}
    for entry in journal:
        if entry.kind == "request" and entry.id and not entry.undo:  # even if its step is later refused
            if entry.type in ("start", "send") and entry.name not in children and entry.id not in undone:
                yield entry
        elif entry.kind == "rewound":  # re-executed steps reuse their ids
            yield from (step for step in steps.values() if not step.undo)
        elif entry.kind in _START_KINDS or (entry.kind in _FAILURE_KINDS and _may_have_had_effect(entry)):
            is_plain_call = entry.type in _CALLS or entry.origin in ORIGINS_OF_CALLS
            if entry.type in _MAY_WRITE and not (is_plain_call and entry.id in child_call_ids):
                steps[entry.id] = entry
        elif entry.kind in _FAILURE_KINDS or entry.kind == "undone":
            steps.pop(entry.id, None)
    yield from steps.values()


def _may_have_had_effect(failure: Entry) -> bool:
    """Return whether a failed step may have had an effect. If a barrier refused it, no attempt had one."""
    is_settled = failure.kind == "refused" and failure.type in _WRITES
    return bool(failure.may_be_committed or (failure.unsure and not is_settled))


def _rules_out_lost_work(journal: Sequence[Entry]) -> bool:
    """Return whether work from before a restore would have been detected: at least one step went through a
    barrier, and no operator lifted the hold on the rollback (`holds.py`)."""
    is_released = any(entry.kind == "retry" and entry.type == ROLLBACK for entry in journal)
    return not is_released and any(entry.type in _WRITES for entry in journal)
