"""Suspends workflows that are only waiting, so that they use no resources on their worker.

A suspended workflow has no owner. Once its timer, message, lock or child is ready, any worker replays it. To
the workflow function, this looks like a crash and a restart, so a workflow stays in memory in two cases.

First, the function may have an *external wait*, such as the timer of `asyncio.wait_for`, or a task that
sleeps or reads a socket. None of these would wake a suspended workflow. We find them through context
variables, which every task and timer inherits from its creator. Any unrecognized wait counts as external.

Second, suspension might change the workflow's result. It cancels the function, so cleanup code runs early.
And a replay skips the steps, so it loses any changes to the function's objects that `step.py` did not detect.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Collection
from contextvars import Context
from math import inf
from typing import Final

from ..calls.service_client import Results
from ..execution.execution import Execution
from ..execution.state import CALLER
from ..introspection.shared_state import find_shared
from ..introspection.tasks import (
    blocked_threads,
    context_of,
    find_cleanup,
    gathered_by,
    is_waiting_in,
    pending_timers,
)
from ..replay.scopes import Scope
from ..runtime.workflow_threads import Channel, in_thread
from ..steps.branches import Branch
from ..steps.forks import Fork, Race
from ..steps.step import Invocation

SWEEP_S: Final = 0.2
"""Roughly how long a workflow must be idle before it counts as waiting."""
WAITING_MAX: Final = 200
"""If a worker has more waiting workflows, it suspends the oldest early."""
DOUBLING_ENTRIES: Final = 1_000
"""A workflow is not suspended if its timer is due within `after_s`. Long journals replay slowly, so this
threshold grows by another `after_s` for each `DOUBLING_ENTRIES` entries."""
BETWEEN_STEPS_S_MAX: Final = 5.0
"""A function that spends this long between two steps stays in memory, since each replay would be as slow."""

_ENGINE_WAITS: Final = (Execution.perform, Fork.wait, Race.asend, Results.wait, Scope.unless_closed)
"""The functions in which a task waits for the journal, a child, or other tasks of its workflow."""

logger = logging.getLogger("quorumlog.workflows")


class Suspender:
    """Tracks which workflows of a worker are working, and suspends those that have waited for `after_s`."""

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._loop = asyncio.get_running_loop()
        self._changed: dict[Execution, None] = {}
        """The executions that have made progress since the last sweep."""
        self._working: dict[Execution, float] = {}
        """The active executions, each with the time at which it was first seen between steps, or infinity."""
        self._waiting: OrderedDict[Execution, float] = OrderedDict()
        """The candidates for suspension, oldest first, each with the time at which its wait started."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = inf

    @property
    def working(self) -> int:
        """The number of workflows that are not just waiting."""
        return len(self._changed) + len(self._working)

    @property
    def excess(self) -> int:
        """The number of waiting workflows over the limit, which are about to be suspended."""
        return max(0, len(self._waiting) - WAITING_MAX)

    def note_progress(self, execution: Execution) -> None:
        if execution not in self._changed:
            now_s = self._loop.time()
            if now_s > self._working.get(execution, inf) + BETWEEN_STEPS_S_MAX:
                execution.may_suspend = False
            self.forget(execution)
            self._changed[execution] = None
            self._sweep_at(now_s + SWEEP_S)

    def forget(self, execution: Execution) -> None:
        self._changed.pop(execution, None)
        self._working.pop(execution, None)
        self._waiting.pop(execution, None)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _sweep_at(self, time_s: float) -> None:
        if time_s < self._timer_s:
            self.close()
            self._timer, self._timer_s = self._loop.call_at(time_s, self._sweep, context=Context()), time_s

    def _sweep(self) -> None:
        now_s, self._timer_s = max(self._loop.time(), self._timer_s), inf
        self._suspend_due(now_s)
        changed, self._changed = self._changed, {}
        for execution in changed:
            if not execution.is_waiting:
                self._working[execution] = now_s if execution.is_between_steps else inf
            elif execution.may_suspend and self._after_s < inf:
                self._waiting[execution] = now_s
        if len(self._waiting) > WAITING_MAX:
            self._sweep_at(now_s + SWEEP_S)
        elif self._waiting:
            since_s = next(iter(self._waiting.values()))
            self._sweep_at(max(since_s + self._after_s, now_s + SWEEP_S))

    def _suspend_due(self, now_s: float) -> None:
        due: dict[Execution, None] = {}
        while self._waiting:
            execution, since_s = next(iter(self._waiting.items()))
            if now_s < since_s + self._after_s and len(self._waiting) <= WAITING_MAX:
                break
            del self._waiting[execution]
            if execution.is_waiting and execution.can_suspend and not self._wakes_soon(execution):
                due[execution] = None
        if due:
            self._suspend_or_keep(due)

    def _suspend_or_keep(self, due: dict[Execution, None]) -> None:
        for execution in find_external_waiters(due.keys()):
            execution.may_suspend = False  # permanently, since a replay would repeat the external wait
            del due[execution]
        forced = {execution for execution in due if execution.definition and execution.definition.may_suspend}
        risks = suspension_risks(due.keys() - forced)
        for execution in due:
            if execution in risks:
                logger.debug("workflow %s stays in memory: %s", execution.gid, risks[execution])
            else:
                execution.suspend()

    def _wakes_soon(self, execution: Execution) -> bool:
        return execution.journal.timer_s < self._after_s * (1 + execution.journal.seen / DOUBLING_ENTRIES)


def find_external_waiters(executions: Collection[Execution]) -> set[Execution]:
    """Return the executions whose function has an asyncio timer or a task waiting outside the engine."""
    timers = pending_timers()
    if timers is None:
        return set(executions)
    owners = {*map(_find_owner, timers)}
    for task in asyncio.all_tasks():
        owner = _find_owner(task)
        if owner in executions and not (is_waiting_in(task, _ENGINE_WAITS) or _gathers_tasks(task)):
            owners.add(owner)
    return {execution for execution in executions if execution in owners}


def _find_owner(task_or_timer: object) -> Execution | None:
    """Return the execution whose function created a task or timer. Steps do not count."""
    caller = context_of(task_or_timer).get(CALLER)
    return caller.execution if isinstance(caller, Branch) else None


def _gathers_tasks(task: asyncio.Task[object]) -> bool:
    """Return whether a task waits in `asyncio.gather`, and only for tasks of its workflow."""
    children, owner = gathered_by(task), _find_owner(task)
    return children is not None and all(
        child.done() or (isinstance(child, asyncio.Task) and _find_owner(child) is owner)
        for child in children
    )


def suspension_risks(executions: Collection[Execution]) -> dict[Execution, str]:
    """Return the executions whose result a suspension might change, each with the reason."""
    _flag_opaque_objects([execution for execution in executions if not execution.replay_risk])
    risks = {execution: execution.replay_risk for execution in executions if execution.replay_risk}
    threads = blocked_threads(Channel.wait)
    for task in asyncio.all_tasks():
        owner = _find_owner(task)
        if owner is not None and owner in executions and owner not in risks:
            if cleanup := find_cleanup(task, in_thread, threads):
                risks[owner] = f"{cleanup} would run early"
    return risks


def _flag_opaque_objects(executions: Collection[Execution]) -> None:
    """Assume that steps changed every object that cannot be compared, unless it is shared state."""
    steps = [(execution, *each) for execution in executions for each in _opaque_objects(execution)]
    shared = find_shared(
        [key for *_, opaque in steps for key in opaque],
        {execution.function for execution, *_ in steps},
        [step.function for _, step, _ in steps],
    )
    for execution, step, opaque in steps:
        if own := [value for key, value in opaque.items() if key not in shared]:
            execution.replay_risk = f"the step {step.step.name} may have changed its {type(own[0]).__name__}"


def _opaque_objects(execution: Execution) -> list[tuple[Invocation, dict[int, object]]]:
    """Return the objects that cannot be compared, by id, in groups with a step that got them."""
    actions = (step.work.action for step in execution.replay.operations.values() if step.work)
    steps = [action for action in actions if isinstance(action, Invocation)]
    by_snapshot = {large: (step, large.unrecorded) for step in steps for large in step.opaque_in_large}
    return [*((step, step.opaque) for step in steps if step.opaque), *by_snapshot.values()]
