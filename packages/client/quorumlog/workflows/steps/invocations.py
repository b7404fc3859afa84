"""Calls a step's function, halts the workflow if that changes its objects, and keeps data for the undo."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from types import CellType
from typing import Any, Final

from ..._protocol.entries import Entry
from ...values import NotStorable, to_stored
from ..determinism.mutations import MutationWatch
from ..execution.execution import Execution
from ..introspection.shared_state import SharedObjects, other_roots, shared_among
from ..introspection.snapshots import SCALARS, Snapshot, are_constant
from ..introspection.tasks import start_task
from .executors import Jobs, wait_for_jobs

NEAR_VISITS_MAX: Final = 5_000
"""The limit of a first search for changed objects in shared state, which ends as soon as it has all."""


class Invocation:
    """A step's function with its arguments. Calling it makes one attempt."""

    def __init__(
        self,
        execution: Execution,
        step: Entry,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        attempt: Callable[[], Awaitable[Any]],
    ) -> None:
        self.step, self.function = step, function
        self.opaque: dict[int, object] = {}
        """The objects that an attempt may have changed, by their ids."""
        self.late_result = "null"
        """The result of an attempt that has succeeded after its timeout, as JSON."""
        self._execution, self._arguments, self._attempt = execution, arguments, attempt
        self._kept: Snapshot | None = None
        self._is_kept_current = False
        """Whether the arguments cannot have changed since."""
        self._keeps_result, self._returns = False, Any
        self._change = ""
        """What an attempt has changed of the workflow's objects, such as "a dict"."""

    def keep_arguments(self) -> None:
        if not SCALARS.issuperset(map(type, self._arguments)):
            self._kept = Snapshot(self._arguments, SharedObjects(self._execution.function, self.function))
            self._is_kept_current = self._execution.activity.has_one_task

    def keep_result(self, returns: Any) -> None:
        self._keeps_result, self._returns = True, returns

    def arguments_for(self, undo: Callable[..., Any]) -> Sequence[Any]:
        """Return the arguments without the changes that the workflow has made since the step."""
        if self._kept is None:
            return self._arguments
        workflow = self._execution.function
        return self._kept.restore(lambda ids: shared_among(ids, [workflow], [self.function, undo]))

    async def __call__(self) -> Any:
        watch, has_succeeded = None, False
        if not are_constant(self.function, self._arguments):
            watch = MutationWatch(self._execution.activity, self._record, self._note_changes)
        jobs = Jobs(Invocation.__call__ if self._keeps_result else None)
        try:
            with jobs:
                result = await self._attempt()
            has_succeeded = True
        finally:
            if running := jobs.unfinished(has_succeeded=has_succeeded):
                ending = start_task(wait_for_jobs(running), Context())
                if not has_succeeded:
                    ending.add_done_callback(lambda _: self._end_watch(watch, is_done=False))
                self._execution.note_overdue(ending, self.step.name)
            if has_succeeded or not running:
                self._end_watch(watch, is_done=has_succeeded)
        if self._keeps_result and (task := asyncio.current_task()) and task.cancelling():
            try:
                self.late_result = to_stored(result, "the result", self._returns)
            except NotStorable:
                self._execution.unusable_results.lost.add(self.step.id)
        return result

    def _record(self) -> list[Snapshot]:
        """Record what the function can reach. The snapshot for the undo serves if it is up to date."""
        kept, shared_objects = self._kept, SharedObjects(self._execution.function, self.function)
        reused = [kept] if kept is not None and (self._is_kept_current or not kept.changed()) else []
        self._is_kept_current = False
        rest = reused[0].unrecorded.values() if reused else self._arguments
        snapshot = Snapshot([self.function, *rest], shared_objects, is_deep=True)
        self.opaque |= snapshot.unrecorded
        return [*reused, snapshot]

    def _note_changes(self, snapshot: Snapshot, changed: dict[int, object], is_certain: bool) -> None:
        if not is_certain or self._execution.journal.is_closed:
            self.opaque |= changed
        elif not self._change and (own := self._own_among(snapshot, {*changed})):
            kind = type(next(value for key, value in changed.items() if key in own))
            self._change = "a variable" if kind is CellType else f"an object ({kind.__name__})"

    def _own_among(self, snapshot: Snapshot, changed: set[int]) -> set[int]:
        """Return the ids of those objects that a replay creates anew."""
        workflow, steps = self._execution.function, [self.function]
        if arguments := changed.intersection(map(id, self._execution.arguments)):
            return arguments  # even if the step has also put them into shared state
        if own := changed - shared_among(changed, [workflow], steps, NEAR_VISITS_MAX):
            paths = snapshot.with_containers(own)  # the step may have taken them out of a shared one
            own &= snapshot.reached_through(paths - shared_among(paths, [workflow, other_roots()], steps))
        return own

    def _end_watch(self, watch: MutationWatch | None, *, is_done: bool) -> None:
        if watch is not None:
            watch.end()
        if self._change:
            unusable = self._execution.unusable_results
            unusable.changed.add(self.step.id)
            self._execution.halt(unusable.halt_for(self.step, self._change, is_done=is_done))
