"""The rollback of a workflow: which steps are compensated, in which order, and with which results."""

import asyncio
from collections.abc import Callable, Container, Coroutine
from contextlib import suppress
from math import inf
from typing import Any

from ..._protocol.entries import Entry
from ..._protocol.missing_records import Question, question_in
from ...errors import Refused
from ..replay.identity import is_workflow_call, workflow_method
from ..replay.outcomes import Ended
from ..replay.scopes import Operation, Work
from ..signals import Held, Nondeterminism
from .attempts import Attempts
from .redeliveries import WITH_BARRIER
from .state import ExecutionState

type CancelChild = Callable[[str], Coroutine[Any, Any, Ended]]


class Rollback:
    """Compensates an execution's steps after all of them have stopped running."""

    def __init__(
        self, execution: ExecutionState, start: Callable[[Attempts], None], running: Container[str]
    ) -> None:
        """`start` registers a started step. Its id then stays in `running` until it has an outcome."""
        self._execution = execution
        self._start = start
        self._running = running

    async def run(self, cancel_child: CancelChild) -> None:
        """Cancel the children, compensate the steps, and report whether any work may remain committed."""
        execution = self._execution
        children = [*execution.children.ids]
        child_outcomes = await execution.await_unless_terminated(asyncio.gather(*map(cancel_child, children)))
        outcome_by_child = dict(zip(children, child_outcomes, strict=True))
        succeeded = {gid for gid, ended in outcome_by_child.items() if ended.succeeded}
        without_result = {
            gid for gid, ended in outcome_by_child.items() if ended.is_rolled_back or ended.is_missing
        }
        for operation, data, is_done in self.compensations():
            if not is_done and self._only_awaited_child(operation, without_result):
                continue  # the child never started, or already ran its own compensations
            late_result = None if is_done else await self._rerun_for_result(operation, succeeded)
            await self.compensate(operation, late_result or data, is_done=is_done or late_result is not None)
        if any(ended.is_stopped for ended in (*child_outcomes, *execution.children.cancelled)):
            execution.journal.mark_stopped()
        execution.journal.report_effects(
            may_be_committed=self._may_have_run_unrecorded()
            or execution.children.may_be_committed(outcome_by_child, execution.undone)
            # A step's undo does not cover what the rollback of the step's own saga has left.
            or any(outcome.may_be_committed for _, outcome in execution.replay.outcomes.values())
            or bool(execution.unusable_results.changed)
        )

    def _may_have_run_unrecorded(self) -> bool:
        """Return whether any worker may have started a step that is recorded only on completion.

        If the step follows a patch, older code may have started a different, unrecorded step in its place.
        """
        execution = self._execution
        is_resumed = execution.claimed["claim"] > 1
        return any(
            (step.entry.type == "step" and not step.entry.undo and (step.may_have_run or is_resumed))
            or (is_resumed and step.entry.patches and not step.is_recorded)
            for step in execution.replay.operations.values()
            if not (step.is_begun or step.id in execution.replay.outcomes)
        )

    def compensations(self) -> list[tuple[Operation, str, bool]]:
        """Return the steps to compensate, in order, each with its result and whether it succeeded.

        A step that started but has no outcome may have taken effect at any time, so it comes first.
        """
        execution = self._execution
        steps = []
        for number, operation in enumerate(execution.replay.operations.values()):
            position, outcome = execution.replay.outcomes.get(operation.id, (inf, None))
            is_unsure = outcome is None or outcome.kind == "failed"
            if is_unsure and operation.entry.undo:
                with suppress(Held):  # after an invalid result, the outcome stays unknown
                    if result := execution.operator_result(operation, "action"):
                        outcome = Entry("done", data=result)
            is_done = outcome is not None and outcome.kind == "done"
            if operation.id in execution.undone or not (
                is_done or (outcome.unsure if outcome else operation.may_have_run)
            ):
                continue
            recorded = execution.replay.recorded.get(operation.id, operation.entry)
            if operation.entry.undo:
                steps.append(
                    ((position, number), operation, outcome.data if outcome and is_done else "null", is_done)
                )
            elif recorded.undo:
                raise Nondeterminism(
                    f"nondeterminism: step {operation.id} had the compensation {recorded.undo}, and now it"
                    " has none. A worker with the old code can roll it back"
                )
        return [step[1:] for step in sorted(steps, key=lambda step: step[0], reverse=True)]

    def _only_awaited_child(self, step: Operation, children: set[str]) -> bool:
        """Return whether a step did nothing but wait for one of these children, as `child.run` does.

        A `child.run` that was stopped before it recorded its child also counts.
        """
        step_children, function = self._execution.children.children_of_step(step.id), step.function
        method = workflow_method(function) if function else None
        if method == "run" and not self._execution.children.has_run_any(step.entry):
            return True
        return bool(step_children) and step_children <= children and method in ("run", "result")

    async def _rerun_for_result(self, operation: Operation, succeeded: set[str]) -> str | None:
        """Run an unfinished step again if all its children succeeded, and return its result.

        Without the result, the compensation would assume that the children were rolled back.
        """
        execution = self._execution
        assert operation.work is not None
        children = execution.children.children_of_step(operation.id)
        may_repeat = operation.work.retry.attempts is None or is_workflow_call(operation.entry)
        if not (operation.undo_needs_result and may_repeat and children and children <= succeeded):
            return None
        await execution.until(lambda: not execution.is_stopping)
        self._start(attempts := Attempts(execution, operation, is_late=True))
        await execution.until(lambda: operation.id not in self._running)
        await execution.wait_for_overdue()
        return attempts.outcome.data if attempts.outcome and attempts.outcome.kind == "done" else None

    def check(self, operation: Operation, data: str, *, is_done: bool) -> None:
        """Raise Halted if a step's undo must not be called."""
        self._execution.comparison.check_compensation(operation.entry)
        self._execution.unusable_results.check_undo(operation, data, is_done=is_done)

    async def compensate(self, operation: Operation, data: str, *, is_done: bool) -> None:
        """Run a step's undo until its completion is stored. `data` is the step's result as JSON."""
        execution = self._execution
        operations = execution.replay.operations.values()
        swapped = (step for step in operations if step.twin and step.twin.id == operation.id)
        requested = next(swapped, operation) if operation.twin else operation
        work = requested.work
        assert work is not None
        undo = work.undo
        assert undo is not None

        async def action() -> Any:
            self.check(operation, data, is_done=is_done)
            try:
                return await undo(data, is_done, execution.actions.no_record(operation.id) if is_done else "")
            except Refused as refusal:
                if operation.entry.type in WITH_BARRIER and (question := question_in(str(refusal))):
                    raise Held(Question(operation.id, question).reason) from None
                raise

        await execution.until(lambda: not execution.is_stopping)
        self._start(Attempts(execution, operation, Work(action)))
        await execution.until(lambda: operation.id in execution.undone and execution.journal.is_idle)
