"""What the engine must know about asyncio's tasks, although asyncio has no API for it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine, Iterator
from contextvars import Context
from functools import partial
from inspect import getargvalues
from types import CoroutineType, FrameType
from typing import Any, Final, TypeVar

Result = TypeVar("Result")

WAIT_FOR_HAS_TASK: Final = sys.version_info < (3, 12)
"""Whether `asyncio.wait_for` runs its coroutine in a task of its own."""
STEP_CALL: Final = object()
"""What `arguments_of` returns in place of a step's coroutine, as in `gather(run.step(...))`."""


def start_task(
    coroutine: Coroutine[Any, Any, Result], context: Context | None = None
) -> asyncio.Task[Result]:
    """Create a task that begins in a later iteration of the loop, even if its task factory is eager."""
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(coroutine, context=context)
    return asyncio.Task(coroutine, context=context)


def is_in_as_completed(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `asyncio.as_completed` waits for a task."""
    names = (getattr(callback, "__qualname__", "") for callback in _callbacks(task))
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)


def is_in_wait_for(task: asyncio.Task[Any] | None, waiter: asyncio.Task[Any] | None) -> bool:
    """In Python 3.11: return whether the task `waiter` awaits another one with `asyncio.wait_for`."""
    future = getattr(waiter, "_fut_waiter", None)
    return any(getattr(callback, "args", ()) == (future,) for callback in _callbacks(task))


def awaiter_of(task: asyncio.Task[Any]) -> object:
    """Return an object that the tasks of one `gather`, `wait`, `as_completed` or `TaskGroup` have in common.

    For any other task, return the task itself.
    """
    for callback in _callbacks(task):
        if getattr(callback, "__module__", "") in ("asyncio.tasks", "asyncio.taskgroups"):
            return getattr(callback, "__self__", callback)
    return task


def arguments_of(task: asyncio.Task[Any] | None) -> list[tuple[str, Any]]:
    """Return the names and values of the parameters of a task's coroutine, and then its code, without a name.

    A coroutine among them, as in `wait_for(one(item), 5)`, is replaced by its own arguments.
    """
    own = [*_arguments_of_coroutine(task and task.get_coro())]
    if WAIT_FOR_HAS_TASK and (caller := _caller_of_wait_for(task)) and (outer := arguments_of(caller)):
        return [*outer, *(each for each in own if each[1] is not STEP_CALL)]
    return own


def _caller_of_wait_for(task: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
    """In Python 3.11: return the task for which `asyncio.wait_for` has created this one."""
    for callback in _callbacks(task):
        if type(callback) is partial and getattr(callback.func, "__name__", "") == "_release_waiter":
            return getattr(next(_callbacks(callback.args[0]), None), "__self__", None)
    return None


def _arguments_of_coroutine(coroutine: object) -> Iterator[tuple[str, Any]]:
    frame: FrameType | None = getattr(coroutine, "cr_frame", None)
    if frame is None:
        return
    code, package = frame.f_code, frame.f_globals.get("__package__")
    if package == __package__:
        if code.co_name in ("step", "transaction", "post"):
            yield "", STEP_CALL
        return
    for name, value in (*_arguments_of_frame(frame), ("", code)):
        if type(value) is CoroutineType:
            yield from _arguments_of_coroutine(value)
        elif package != "asyncio":
            yield name, value


def _arguments_of_frame(frame: FrameType) -> Iterator[tuple[str, Any]]:
    """Yield each argument with its name. A string in `*args` is called `key`, since it may be a secret."""
    names, args, kwargs, values = getargvalues(frame)
    yield from ((name, values.get(name)) for name in names)
    if args and type(values.get(args)) is tuple:
        yield from (("key" if type(each) is str else args, each) for each in values[args])
    if kwargs and type(values.get(kwargs)) is dict:
        yield from ((str(name), each) for name, each in values[kwargs].items())


def coroutine_in_wait_for() -> CoroutineType[Any, Any, Any] | None:
    """From Python 3.12 on: return the innermost running coroutine that `asyncio.wait_for` limits."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code is asyncio.wait_for.__code__ and frame.f_locals["timeout"] is not None:
            awaited = frame.f_locals["fut"]
            return awaited if isinstance(awaited, CoroutineType) else None
        frame = frame.f_back
    return None


def _callbacks(task: asyncio.Future[Any] | None) -> Iterator[object]:
    return (callback for callback, _ in getattr(task, "_callbacks", None) or ())
