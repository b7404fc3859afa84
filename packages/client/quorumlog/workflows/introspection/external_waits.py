"""Finds the workflows that wait for something that their journal does not know.

A function may await other things besides its steps: `asyncio.wait_for` around a wait has a timer, and a task
may sleep or read a socket. Nothing would wake a suspended workflow for these. They are found by their context
variables, which every task and timer inherits from the code that creates it. Python 3.11 has no API for that,
so this asks the garbage collector. Whatever it does not understand counts as foreign.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Collection, Iterable
from contextvars import Context
from typing import Any, Final

from ..calls.results import Results
from ..execution.execution import Execution
from ..replay.scopes import Scope
from ..runtime.context import CALLER
from ..steps.branches import Branch
from ..steps.forks import Fork, Race
from .cleanup import frames_of

_OWN_WAITS: Final = frozenset(
    function.__code__
    for function in (Execution.perform, Fork.wait, Race.asend, Results.wait, Scope.unless_closed)
)
"""Where a task waits for the journal, for a child, or for other tasks of its workflow."""


def with_foreign_waits(executions: Collection[Execution]) -> set[Execution]:
    """Return those whose function has a timer of asyncio, or a task that waits outside the engine."""
    loop = asyncio.get_running_loop()
    probe = loop.call_later(1, int, context=Context())
    timers = [*_timers(loop)]
    probe.cancel()
    if not any(timer is probe for timer in timers):  # an unknown kind of event loop
        return set(executions)
    owners = {owner_of(timer) for timer in timers if not timer.cancelled()}
    for task in asyncio.all_tasks():
        owner = owner_of(task)
        if owner in executions and not (_waits_in_engine(task) or _gathers_tasks(task)):
            owners.add(owner)
    return {execution for execution in executions if execution in owners}


def _timers(loop: asyncio.AbstractEventLoop) -> Iterable[Any]:
    if isinstance(loop, asyncio.BaseEventLoop):
        return getattr(loop, "_scheduled", ())
    sets = (each for each in gc.get_referents(loop) if type(each) is set)  # as in uvloop
    return (item for each in sets for item in each if type(item).__name__ == "TimerHandle")


def owner_of(task_or_timer: object) -> Execution | None:
    """Return the workflow in whose function something was created. Its steps do not count."""
    caller = _context_of(task_or_timer).get(CALLER)
    return caller.execution if isinstance(caller, Branch) else None


def _context_of(task_or_timer: Any) -> Context:
    """Without the API of Python 3.12, it is the first that it refers to. A task's callbacks have others."""
    has_api = hasattr(task_or_timer, "get_context")
    found = [task_or_timer.get_context()] if has_api else gc.get_referents(task_or_timer)
    return next((each for each in found if type(each) is Context), Context())


def _waits_in_engine(task: asyncio.Task[Any]) -> bool:
    """Return whether a task's innermost coroutine, apart from those of asyncio, is one of `_OWN_WAITS`."""
    codes = [frame.f_code for frame in frames_of(task) if frame.f_globals.get("__package__") != "asyncio"]
    return bool(codes) and codes[-1] in _OWN_WAITS


def _gathers_tasks(task: asyncio.Task[Any]) -> bool:
    """Return whether a task waits in `asyncio.gather`, and only for tasks of its workflow."""
    children = getattr(getattr(task, "_fut_waiter", None), "_children", None)
    owner = owner_of(task)
    return children is not None and all(
        each.done() or (isinstance(each, asyncio.Task) and owner_of(each) is owner) for each in children
    )
