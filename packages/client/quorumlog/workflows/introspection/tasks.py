"""What the engine must know about asyncio's tasks, although asyncio has no API for it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine, Iterator
from contextvars import Context
from types import CoroutineType, FrameType
from typing import Any, Final, TypeVar

Result = TypeVar("Result")

WAIT_FOR_HAS_TASK: Final = sys.version_info < (3, 12)
"""Whether `asyncio.wait_for` runs its coroutine in a task of its own."""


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
