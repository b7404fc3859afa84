"""Calls the function of a step, and keeps what a compensation or a suspension must know about that."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Final

from ..advice import warn_once
from ..values import NotStorable, to_stored
from .execution import Execution
from .executors import Jobs, wait_for_jobs
from .identity import identify
from .sharing import nonlocal_ids, shared_among
from .snapshots import SCALARS, Snapshot, are_constant
from .tasks import start_task

WATCHED_PARTS_MAX: Final = 5_000
"""The items and attributes that are compared before and after an attempt. More would slow a step down."""
_CHANGED_ARGUMENT: Final = (
    "workflow %s: an argument of the step %s has changed while it ran. Its undo gets the changed value, but"
    " after a replay the original. Let the step change a copy, as with `copy.deepcopy(argument)`, and return"
    " what the undo needs"
)

logger = logging.getLogger("quorumlog.workflows")


class Invocation:
    """A step's function with its arguments. Calling it makes one attempt."""

    def __init__(
        self,
        execution: Execution,
        name: str,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        attempt: Callable[[], Awaitable[Any]],
    ) -> None:
        self.name, self.function = name, function
        self.opaque: dict[int, object] = {}
        """The objects that an attempt may have changed unnoticed, by their ids."""
        self.late_result = "null"
        """The result of an attempt that has succeeded after its timeout, as JSON."""
        self._execution, self._arguments, self._attempt = execution, arguments, attempt
        self._nonlocal_ids = partial(nonlocal_ids, execution.function, function)
        self._kept: Snapshot | None = None
        self._keeps_result, self._returns = False, Any

    def keep_arguments(self) -> None:
        if not SCALARS.issuperset(map(type, self._arguments)):
            self._kept = Snapshot(self._arguments, self._nonlocal_ids)

    def keep_result(self, returns: Any) -> None:
        self._keeps_result, self._returns = True, returns

    def arguments_for(self, undo: Callable[..., Any]) -> Sequence[Any]:
        """Return the arguments without the changes that the workflow has made since the step."""
        if self._kept is None:
            return self._arguments
        workflow = self._execution.function
        return self._kept.restore(lambda ids: shared_among(ids, [workflow], [self.function, undo]))

    async def __call__(self) -> Any:
        before, has_succeeded = self._watch(), False
        jobs = Jobs(Invocation.__call__ if self._keeps_result else None)
        try:
            with jobs:
                result = await self._attempt()
            has_succeeded = True
        finally:
            self._note_changes(before)
            if running := jobs.unfinished(has_succeeded=has_succeeded):
                ending = start_task(wait_for_jobs(running), Context())
                ending.add_done_callback(lambda _: self._note_changes(before))
                self._execution.note_overdue(ending, self.name)
        if self._keeps_result and (task := asyncio.current_task()) and task.cancelling():
            with suppress(NotStorable):
                self.late_result = to_stored(result, "the result", self._returns)
        return result

    def _watch(self) -> Snapshot | None:
        """Record what the function can reach, unless the answer would not affect a suspension."""
        execution, function = self._execution, self.function
        is_forced = execution.definition is not None and execution.definition.may_suspend
        if is_forced or execution.replay_doubt or not execution.may_suspend:
            return None
        if are_constant(function, self._arguments):
            return None
        values = (function, *self._arguments)
        return Snapshot(values, self._nonlocal_ids, closures=True, parts_max=WATCHED_PARTS_MAX)

    def _note_changes(self, before: Snapshot | None) -> None:
        if self._kept is not None and self._kept.update():
            warn_once(logger, identify(self.function), _CHANGED_ARGUMENT, self._execution.gid, self.name)
        if before is None:
            return
        self.opaque |= before.opaque
        if not before.is_complete:
            self._execution.replay_doubt = f"the step {self.name} got too much data to check it for changes"
        elif before.has_changed:
            self._execution.replay_doubt = f"the step {self.name} has changed an object that it was given"
