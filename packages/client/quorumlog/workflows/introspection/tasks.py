"""What the engine must know about asyncio's tasks and timers, although asyncio has no API for it."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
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


def frames_of(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of a waiting task, outermost first."""
    coroutine: Any = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = coroutine.cr_await


def waits_in(task: asyncio.Task[Any], functions: Iterable[Callable[..., Any]]) -> bool:
    """Return whether a task's innermost coroutine, apart from those of asyncio, is one of these."""
    codes = [frame.f_code for frame in frames_of(task) if frame.f_globals.get("__package__") != "asyncio"]
    return bool(codes) and any(codes[-1] is function.__code__ for function in functions)


def awaited_by(task: asyncio.Future[Any] | None) -> asyncio.Future[Any] | None:
    """Return the future that a task waits for, or None."""
    return getattr(task, "_fut_waiter", None)


def gathered_by(task: asyncio.Task[Any]) -> list[asyncio.Future[Any]] | None:
    """Return the futures for which a task waits in `asyncio.gather`; None if it waits elsewhere."""
    return getattr(awaited_by(task), "_children", None)


def has_ended(coroutine: CoroutineType[Any, Any, Any]) -> bool:
    return coroutine.cr_frame is None


def pending_timers() -> list[asyncio.TimerHandle] | None:
    """Return the timers of the running loop; None if it is of an unknown kind."""
    loop = asyncio.get_running_loop()
    probe = loop.call_later(1, int, context=Context())
    timers = [*_timers(loop)]
    probe.cancel()
    is_known = any(timer is probe for timer in timers)
    return [timer for timer in timers if not timer.cancelled()] if is_known else None


def _timers(loop: asyncio.AbstractEventLoop) -> Iterable[Any]:
    if isinstance(loop, asyncio.BaseEventLoop):
        return getattr(loop, "_scheduled", ())
    sets = (each for each in gc.get_referents(loop) if type(each) is set)  # as in uvloop
    return (item for each in sets for item in each if type(item).__name__ == "TimerHandle")


def context_of(task_or_timer: Any) -> Context:
    """Return the context variables of a task or a timer.

    Without the API of Python 3.12, they are the first that it refers to. A task's callbacks have others.
    """
    has_api = hasattr(task_or_timer, "get_context")
    found = [task_or_timer.get_context()] if has_api else gc.get_referents(task_or_timer)
    return next((each for each in found if type(each) is Context), Context())


def is_in_as_completed(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `asyncio.as_completed` waits for a task."""
    names = (getattr(callback, "__qualname__", "") for callback in _callbacks(task))
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)


def is_in_wait_for(task: asyncio.Task[Any] | None, waiter: asyncio.Task[Any] | None) -> bool:
    """In Python 3.11: return whether the task `waiter` awaits another one with `asyncio.wait_for`."""
    future = awaited_by(waiter)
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
