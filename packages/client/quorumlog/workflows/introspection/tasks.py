"""Inspects asyncio's tasks and timers, for which asyncio has no API.

`cleanup_of` finds the code that a cancellation would run: `finally`, the exit of `with`, or `except`. It
looks up where a waiting frame is in its source, since bytecode differs between versions of Python. It
evaluates nothing but names and attributes. Whatever it does not understand counts as cleanup.
"""

from __future__ import annotations

import ast
import asyncio
import dis
import gc
import inspect
import linecache
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import aclosing, closing, nullcontext, suppress
from contextvars import Context
from functools import lru_cache
from itertools import dropwhile, islice, pairwise
from threading import get_ident
from types import CodeType, CoroutineType, FrameType
from typing import Any, Final, TypeAlias, TypeVar

from .shared_state import package_of

Result = TypeVar("Result")

WAIT_FOR_HAS_TASK: Final = sys.version_info < (3, 12)
"""Whether `asyncio.wait_for` runs its coroutine in a task of its own."""

Threads: TypeAlias = Mapping[object, list[FrameType]]

_ENGINE: Final = ("quorumlog", "asyncio", "threading")
"""The packages whose own cleanup code does not count."""
_HANDLER: Final = dis.opmap["PUSH_EXC_INFO"]
"""Every `except`, `finally` and exit of `with` begins with this instruction."""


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


def has_cleanup_within(task: asyncio.Task[Any], function: Callable[..., Any]) -> bool:
    """Return whether cleanup code is pending in the coroutines that `function` awaits in a task."""
    frames = [*dropwhile(lambda frame: frame.f_code is not function.__code__, frames_of(task))]
    return any(map(_pending_cleanup, frames[1:]))


def blocked_threads(wait: Callable[..., Any]) -> Threads:
    """Return the frames of each thread that is in the method `wait`, by the object that it waits on."""
    found, others = {}, sys._current_frames()
    del others[get_ident()]  # this frame would refer to itself, and keep its callers' variables in memory
    for innermost in others.values():
        frame: FrameType | None = innermost
        while frame is not None and frame.f_code is not wait.__code__:
            frame = frame.f_back
        if frame is not None:
            frames = found[frame.f_locals["self"]] = list[FrameType]()
            while frame := frame.f_back:
                frames.append(frame)
    return found


def cleanup_of(task: asyncio.Task[Any], in_thread: Callable[..., Any], threads: Threads) -> str | None:
    """Describe the first cleanup code of the user that is pending in a task; None if there is none.

    Where the task is in the function `in_thread`, that includes the thread that waits on its `channel`.
    """
    frames = [*frames_of(task)]
    for frame in frames:
        if frame.f_code is in_thread.__code__:
            if (thread := threads.get(frame.f_locals["channel"])) is None:
                return "the cleanup code of a thread"
            frames += thread
        elif package_of(frame.f_globals.get("__name__")) not in _ENGINE:
            if cleanup := _pending_cleanup(frame):
                return cleanup
    return None


def _pending_cleanup(frame: FrameType) -> str | None:
    """Describe the code that would run if a waiting frame were cancelled; None if there is none."""
    code = frame.f_code
    if not _has_handlers(code):
        return None
    path = _path(code, frame.f_lasti)
    if not path:
        return f"a `try` or `with` in {code.co_qualname}, whose source is unavailable"
    for node, child in pairwise(path):
        if what := _cleanup(node, child, frame):
            return f"{what} in {code.co_qualname}"
    return None


def _has_handlers(code: CodeType) -> bool:
    return _HANDLER in code.co_code[::2]


@lru_cache(maxsize=256)
def _path(code: CodeType, offset: int) -> tuple[ast.AST, ...]:
    """Return the syntax nodes from a function to one of its instructions; none if the source has changed."""
    end = next(islice(code.co_positions(), offset // 2, None))[1::2]

    def descend(node: ast.AST) -> tuple[ast.AST, ...]:
        for child in ast.iter_child_nodes(node):
            if found := descend(child):
                return (node, *found)
        is_there = (getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)) == end
        return (node,) if is_there else ()

    for node in ast.walk(_parse(code.co_filename)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            if (*node.decorator_list, node)[0].lineno == code.co_firstlineno:
                return descend(node)
    return ()


@lru_cache(maxsize=4)
def _parse(filename: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return ast.parse("")


def _cleanup(node: ast.AST, child: ast.AST, frame: FrameType) -> str | None:
    """Describe what a statement runs when a cancellation leaves its part `child`."""
    if isinstance(node, ast.Try | ast.TryStar):
        if node.finalbody and child not in node.finalbody:
            return "a `finally` block"
        if child in node.body and any(_may_catch(each.type, frame) for each in node.handlers):
            return "an `except` block"
    elif isinstance(node, ast.With | ast.AsyncWith):
        if not all(_exits_quietly(each.context_expr, frame) for each in node.items):
            return "the exit of a `with` block"
    return None


def _may_catch(exceptions: ast.expr | None, frame: FrameType) -> bool:
    if isinstance(exceptions, ast.Tuple):
        return any(_may_catch(each, frame) for each in exceptions.elts)
    found = _look_up(exceptions, frame)
    return any(
        not isinstance(each, type) or issubclass(asyncio.CancelledError, each)
        for each in (found if isinstance(found, tuple) else (found,))
    )


def _exits_quietly(manager: ast.expr, frame: FrameType) -> bool:
    """Return whether a context manager has no effect at its exit, or only closes an object of the library."""
    is_call = isinstance(manager, ast.Call)
    found = _look_up(manager.func if isinstance(manager, ast.Call) else manager, frame)
    kind = found if is_call else type(found)
    if isinstance(manager, ast.Call) and manager.args:
        first = manager.args[0]
        if kind is suppress:
            return not any(_may_catch(each, frame) for each in manager.args)
        if kind is aclosing or kind is closing:  # as around `run.as_finished(...)`
            return _is_ours(_look_up(first.func if isinstance(first, ast.Call) else first, frame))
    return kind is nullcontext or kind is asyncio.TaskGroup or (isinstance(kind, type) and _is_ours(kind))


def _is_ours(value: object) -> bool:
    return package_of(getattr(value, "__module__", "")) == "quorumlog"


def _look_up(expression: ast.expr | None, frame: FrameType) -> object:
    """Return the value of a dotted name, without running any code; None for other expressions."""
    if isinstance(expression, ast.Attribute):
        return inspect.getattr_static(_look_up(expression.value, frame), expression.attr, None)
    if isinstance(expression, ast.Name):
        scopes = (frame.f_locals, frame.f_globals, frame.f_builtins)
        return next((scope[expression.id] for scope in scopes if expression.id in scope), None)
    return None
