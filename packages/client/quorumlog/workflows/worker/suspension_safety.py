"""Finds the waiting workflows that must not be suspended.

An external wait: a function may await other things besides its steps. `asyncio.wait_for` around a wait has a
timer, and a task may sleep or read a socket. Nothing would wake a suspended workflow for these. They are
found by their context variables, which every task and timer inherits from the code that creates it.
Whatever is not understood counts as external.

A risk to its result: a suspension cancels the function, so its cleanup code runs early. The replay then skips
the steps, so what they have changed in the function's objects is lost, and `invocations.py` cannot see every
change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from ..calls.results import Results
from ..execution.context import CALLER
from ..execution.execution import Execution
from ..introspection.cleanup import blocked_threads, cleanup_of
from ..introspection.shared_state import shared_among
from ..introspection.tasks import context_of, gathered_by, pending_timers, waits_in
from ..replay.scopes import Scope
from ..runtime.workflow_threads import Channel, in_thread
from ..steps.branches import Branch
from ..steps.forks import Fork, Race
from ..steps.invocations import Invocation

_OWN_WAITS: Final = (Execution.perform, Fork.wait, Race.asend, Results.wait, Scope.unless_closed)
"""Where a task waits for the journal, for a child, or for other tasks of its workflow."""


def with_external_waits(executions: Collection[Execution]) -> set[Execution]:
    """Return those whose function has a timer of asyncio, or a task that waits outside the engine."""
    timers = pending_timers()
    if timers is None:
        return set(executions)
    owners = {*map(_owner_of, timers)}
    for task in asyncio.all_tasks():
        owner = _owner_of(task)
        if owner in executions and not (waits_in(task, _OWN_WAITS) or _gathers_tasks(task)):
            owners.add(owner)
    return {execution for execution in executions if execution in owners}


def _owner_of(task_or_timer: object) -> Execution | None:
    """Return the workflow in whose function something was created. Its steps do not count."""
    caller = context_of(task_or_timer).get(CALLER)
    return caller.execution if isinstance(caller, Branch) else None


def _gathers_tasks(task: asyncio.Task[object]) -> bool:
    """Return whether a task waits in `asyncio.gather`, and only for tasks of its workflow."""
    children, owner = gathered_by(task), _owner_of(task)
    return children is not None and all(
        each.done() or (isinstance(each, asyncio.Task) and _owner_of(each) is owner) for each in children
    )


def suspension_risks(executions: Collection[Execution]) -> dict[Execution, str]:
    """Return those whose result a suspension might change, each with the reason."""
    _note_opaque_objects([each for each in executions if not each.replay_risk])
    risks = {each: each.replay_risk for each in executions if each.replay_risk}
    threads = blocked_threads(Channel.wait)
    for task in asyncio.all_tasks():
        owner = _owner_of(task)
        if owner is not None and owner in executions and owner not in risks:
            if cleanup := cleanup_of(task, in_thread, threads):
                risks[owner] = f"{cleanup} would run early"
    return risks


def _note_opaque_objects(executions: Collection[Execution]) -> None:
    """Assume that a step has changed each object that cannot be compared, unless that is shared state."""
    steps = [(each, step) for each in executions for step in _invocations(each) if step.opaque]
    shared = shared_among(
        [key for _, step in steps for key in step.opaque],
        {execution.function for execution, _ in steps},
        [step.function for _, step in steps],
    )
    for execution, step in steps:
        if own := [value for key, value in step.opaque.items() if key not in shared]:
            execution.replay_risk = f"the step {step.step.name} may have changed its {type(own[0]).__name__}"


def _invocations(execution: Execution) -> list[Invocation]:
    actions = (each.work.action for each in execution.replay.operations.values() if each.work)
    return [action for action in actions if isinstance(action, Invocation)]
