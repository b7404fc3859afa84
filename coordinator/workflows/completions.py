"""Finds the step of a workflow that an operator has done by hand, and decides whether it can be completed."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from coordinator.clashes import Clash
from coordinator.errors import Clashed, Conflict, NotFound
from coordinator.stages import Stage
from coordinator.transaction import Attempt, CallKey, Operator
from coordinator.workflows.history import History, State, Step
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.redaction import redact
from quorumlog._protocol.rewinds import Rewind, find_step
from quorumlog._protocol.state import Run

LISTED_STEPS_MAX: Final = 20
_TYPES_OF_WORK: Final = ("step", "transaction", "post", "undo")
_STEP_ID: Final = re.compile(r"[0-9]{2,}(\.[0-9]+)*")


def failing_steps(run: Run, journal: Sequence[Entry], history: History) -> list[Entry]:
    """Return a `complete` entry, without a result, for each failing step or compensation.

    For a halted workflow, this includes the steps that it was about to execute.
    """
    is_halted = not run.process and (run.is_stopped or bool(run.tried))
    states = (State.RETRYING, State.RUNNING) if is_halted else (State.RETRYING,)
    op = "compensate" if run.is_aborting or run.rewinds_to else "action"
    found = {
        step.key.branch_id: step.name
        for step in history.steps
        if step.state in states and step.key.op == op and step.type != "order"
    }
    for entry in Rewind(journal, run.rewinds_to).to_undo() if is_halted and run.rewinds_to else ():
        found[entry.id] = entry.undo
    return [Entry("complete", step_id, op, name) for step_id, name in found.items()]


class Completion(NamedTuple):
    """An operator's request to complete a step, with the workflow's records."""

    wanted: CallKey
    """The step's id or name, and the operation."""
    result: str
    operator: Operator
    run: Run | None
    """None if the workflow has ended."""
    journal: Sequence[Entry]
    history: History
    timeline: Sequence[Attempt]

    def decide(self, *, needs_attention: bool) -> tuple[Entry, bool]:
        """Return the step as a `complete` entry, and whether to append that. A repeated request appends
        nothing. Raises Clashed, Conflict or NotFound."""
        step, is_open = self._find()
        key = CallKey(step.id, step.type)
        requests = (each for each in reversed(self.journal) if each.kind == "complete")
        earlier = next((each for each in requests if (each.id, each.type) == key), None)
        if earlier is None and is_open:
            self._check_ambiguous_repeat(step)
            return step, True
        if earlier is None:
            is_done = any(each.key == key and each.state is State.DONE for each in self.history.steps)
            raise Clashed(key, Clash.DUPLICATE if is_done else Clash.TOO_LATE, redact(step.name))
        is_own = self.operator.has_done(f"done {key}", self.timeline)
        if is_own and earlier.data == self.result:
            return step, False
        if is_open and earlier.data != self.result and (is_own or needs_attention):  # a correction
            return step, True
        if is_own:
            raise Conflict("it has ended with the result that you gave before")
        raise Clashed(key, Clash.SECOND_OPERATOR, redact(step.name))

    def _check_ambiguous_repeat(self, step: Entry) -> None:
        """Raise Conflict if a request by name may repeat the one that has completed an earlier step."""
        if step.id == self.wanted.branch_id or self.operator.if_stage or self.operator.is_dry_run:
            return
        for each in self.journal:
            is_same = (each.kind, each.type, each.name, each.data) == (
                "complete",
                step.type,
                redact(step.name),
                self.result,
            )
            if is_same and self.operator.has_done(f"done {each.id}/{each.type}", self.timeline):
                raise Conflict(
                    f"you have already completed step {each.id} with this name, result and reason. If you"
                    f" have done step {step.id} too, give its id"
                )

    def _find(self) -> tuple[Entry, bool]:
        """Return the step that is meant, and whether the workflow still waits for it."""
        run, (wanted, op) = self.run, self.wanted
        seen = Stage.parse(self.operator.if_stage) if self.operator.if_stage else None
        since = self.journal[seen.entries :] if seen else ()
        if seen and (
            (run and run.generation != seen.generation) or any(each.kind == "rewound" for each in since)
        ):  # the history has lost the step, and its id may stand for other work
            raise Clashed(self.wanted, Clash.POSSIBLE)
        steps = [step for step in self.history.steps if step.key.op == op]
        by_id = [step for step in steps if step.key.branch_id == wanted]
        named = by_id or [step for step in steps if step.name == wanted]
        # Of the steps that share a name, those that have failed can be meant.
        troubled = [step for step in named if step.failures or step.is_done_by_hand]
        ended_ids = {each.id for each in since if each.kind in ("done", "refused", "failed", "undone")}
        for step in troubled:
            if step.key.branch_id in ended_ids and not step.state.is_open:
                return _entry(step), False
        failing = failing_steps(run, self.journal, self.history) if run else []
        with suppress(NotFound):
            return find_step((each for each in failing if each.type == op), wanted), True
        is_forward = run is not None and not (run.is_aborting or run.rewinds_to)
        for step in reversed(troubled or named):
            if step.type not in _TYPES_OF_WORK or (step.state.is_open and step.child):
                continue
            if not (step.state.is_open and is_forward):
                return _entry(step), False
            # A first attempt may hang. Dry runs select the workflows for a filter, which must spare those.
            if by_id and not (
                self.operator.is_dry_run or self.operator.has_done(f"done {step.key}", self.timeline)
            ):
                return _entry(step), True
        if run and not by_id and _STEP_ID.fullmatch(wanted) and not self.operator.is_dry_run:
            # It is a later step, or one that is recorded only once its first attempt has ended.
            raise Clashed(
                self.wanted, Clash.TOO_LATE if run.is_aborting and op == "action" else Clash.TOO_EARLY
            )
        listed = ", ".join(
            f"{step.id}/{step.type} ({redact(step.name)})" for step in failing[:LISTED_STEPS_MAX]
        )
        raise NotFound(f"the failing steps are {listed}" if failing else "none of its steps is failing")


def _entry(step: Step) -> Entry:
    return Entry("complete", *step.key, step.name)
