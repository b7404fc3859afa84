"""Inspects asyncio's tasks and timers, for which asyncio has no API.

`find_cleanup` finds the code that a cancellation would run: a `finally` block, a `with` exit or an
`except` block. It locates a waiting frame in its source, since bytecode differs between Python versions, and
evaluates only names and attributes. Anything it does not understand counts as cleanup.
"""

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
from operator import attrgetter, is_, methodcaller
from traceback import walk_tb
from types import CodeType, CoroutineType, FrameType
from typing import Any, Final

from ...values.classes import package_of

type Threads = Mapping[object, list[FrameType]]

_ENGINE: Final = ("quorumlog", "asyncio", "threading")
"""The packages whose own cleanup code does not count."""
_HANDLER: Final = dis.opmap["PUSH_EXC_INFO"]
"""The first instruction of every `except` block, `finally` block and `with` exit."""


def start_task[Result](
    coroutine: Coroutine[Any, Any, Result], context: Context | None = None
) -> asyncio.Task[Result]:
    """Create a task that starts in a later iteration of the loop, even if its task factory is eager."""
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


def places_in_traceback(error: BaseException) -> list[tuple[CodeType, int]]:
    """Return the code and line of each frame, which is much cheaper than formatting them."""
    return [(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)]


def is_waiting_in(task: asyncio.Task[Any], functions: Iterable[Callable[..., Any]]) -> bool:
    """Return whether a task's innermost non-asyncio coroutine is one of `functions`."""
    codes = [frame.f_code for frame in frames_of(task) if frame.f_globals.get("__package__") != "asyncio"]
    return bool(codes) and any(codes[-1] is function.__code__ for function in functions)


def awaited_by(task: asyncio.Future[Any] | None) -> asyncio.Future[Any] | None:
    return getattr(task, "_fut_waiter", None)


def are_still_waiting(awaited: Mapping[asyncio.Future[Any], asyncio.Future[Any]]) -> bool:
    """Return whether each task still awaits its future, and that is pending. There may be thousands."""
    is_same = all(map(is_, map(attrgetter("_fut_waiter"), awaited), awaited.values(), strict=True))
    return is_same and not any(map(methodcaller("done"), awaited.values()))


def gathered_by(task: asyncio.Task[Any]) -> list[asyncio.Future[Any]] | None:
    """Return the futures that a task awaits in `asyncio.gather`, or None if it is waiting elsewhere."""
    return getattr(awaited_by(task), "_children", None)


def has_ended(coroutine: CoroutineType[Any, Any, Any]) -> bool:
    return coroutine.cr_frame is None


def pending_timers() -> list[asyncio.TimerHandle] | None:
    """Return the running loop's timers, or None if the loop type is not supported."""
    loop = asyncio.get_running_loop()
    probe = loop.call_later(1, int, context=Context())
    timers = [*_timers(loop)]
    probe.cancel()
    is_known = any(timer is probe for timer in timers)
    return [timer for timer in timers if not timer.cancelled()] if is_known else None


def _timers(loop: asyncio.AbstractEventLoop) -> Iterable[Any]:
    if isinstance(loop, asyncio.BaseEventLoop):
        return getattr(loop, "_scheduled", ())
    sets = (referent for referent in gc.get_referents(loop) if type(referent) is set)  # as in uvloop
    return (item for handles in sets for item in handles if type(item).__name__ == "TimerHandle")


def context_of(task_or_timer: Any) -> Context:
    """Return the context variables of a task or a timer.

    A uvloop timer has no accessor, so this takes the `Context` that it references.
    """
    has_api = hasattr(task_or_timer, "get_context")
    candidates = [task_or_timer.get_context()] if has_api else gc.get_referents(task_or_timer)
    return next((candidate for candidate in candidates if type(candidate) is Context), Context())


def is_in_as_completed(task: asyncio.Task[Any] | None) -> bool:
    names = (getattr(callback, "__qualname__", "") for callback in _callbacks(task))
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)


def coroutine_in_wait_for() -> CoroutineType[Any, Any, Any] | None:
    """Return the innermost running coroutine under an `asyncio.wait_for` timeout."""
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
    """Return the frames of each thread blocked in the method `wait`, keyed by the object it waits on."""
    threads = {}
    # With its own frame in a variable, this function would keep its callers' variables in memory.
    for innermost in [each for each in sys._current_frames().values() if each is not sys._getframe()]:
        frame: FrameType | None = innermost
        while frame is not None and frame.f_code is not wait.__code__:
            frame = frame.f_back
        if frame is not None:
            frames = threads[frame.f_locals["self"]] = list[FrameType]()
            while frame := frame.f_back:
                frames.append(frame)
    return threads


def find_cleanup(task: asyncio.Task[Any], in_thread: Callable[..., Any], threads: Threads) -> str | None:
    """Describe the first user cleanup code that is pending in a task, or return None.

    If the task is inside `in_thread`, the thread that waits on its `channel` is also searched.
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
    """Describe the code that would run if a waiting frame were cancelled, or return None."""
    code = frame.f_code
    if not _has_handlers(code):
        return None
    path = _ast_path(code, frame.f_lasti)
    if not path:
        return f"a `try` or `with` in {code.co_qualname}, whose source is unavailable"
    for node, child in pairwise(path):
        if cleanup := _describe_cleanup(node, child, frame):
            return f"{cleanup} in {code.co_qualname}"
    return None


def _has_handlers(code: CodeType) -> bool:
    return _HANDLER in code.co_code[::2]


@lru_cache(maxsize=256)
def _ast_path(code: CodeType, offset: int) -> tuple[ast.AST, ...]:
    """Return the AST path from a function to one of its instructions, or () if the source has changed."""
    end = next(islice(code.co_positions(), offset // 2, None))[1::2]

    def descend(node: ast.AST) -> tuple[ast.AST, ...]:
        for child in ast.iter_child_nodes(node):
            if subpath := descend(child):
                return (node, *subpath)
        is_match = (getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)) == end
        return (node,) if is_match else ()

    for node in ast.walk(_parse(code.co_filename)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            if (*node.decorator_list, node)[0].lineno == code.co_firstlineno:
                return descend(node)
    return ()


@lru_cache(maxsize=4)
def _parse(filename: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError, ValueError:
        return ast.parse("")


def _describe_cleanup(node: ast.AST, child: ast.AST, frame: FrameType) -> str | None:
    """Describe the code that a statement runs when a cancellation propagates out of its `child` node."""
    if isinstance(node, ast.Try | ast.TryStar):
        if node.finalbody and child not in node.finalbody:
            return "a `finally` block"
        if child in node.body and any(_may_catch(handler.type, frame) for handler in node.handlers):
            return "an `except` block"
    elif isinstance(node, ast.With | ast.AsyncWith):
        if not all(_has_harmless_exit(item.context_expr, frame) for item in node.items):
            return "the exit of a `with` block"
    return None


def _may_catch(exceptions: ast.expr | None, frame: FrameType) -> bool:
    if isinstance(exceptions, ast.Tuple):
        return any(_may_catch(element, frame) for element in exceptions.elts)
    value = _look_up(exceptions, frame)
    return any(
        not isinstance(kind, type) or issubclass(asyncio.CancelledError, kind)
        for kind in (value if isinstance(value, tuple) else (value,))
    )


def _has_harmless_exit(manager: ast.expr, frame: FrameType) -> bool:
    """Return whether a context manager's exit has no effect, or only closes a quorumlog object."""
    is_call = isinstance(manager, ast.Call)
    value = _look_up(manager.func if isinstance(manager, ast.Call) else manager, frame)
    kind = value if is_call else type(value)
    if isinstance(manager, ast.Call) and manager.args:
        first = manager.args[0]
        if kind is suppress:
            return not any(_may_catch(argument, frame) for argument in manager.args)
        if kind is aclosing or kind is closing:  # as around `run.as_finished(...)`
            return _is_quorumlog(_look_up(first.func if isinstance(first, ast.Call) else first, frame))
    return (
        kind is nullcontext or kind is asyncio.TaskGroup or (isinstance(kind, type) and _is_quorumlog(kind))
    )


def _is_quorumlog(value: object) -> bool:
    return package_of(getattr(value, "__module__", "")) == "quorumlog"


def _look_up(expression: ast.expr | None, frame: FrameType) -> object:
    """Return the value of a dotted name without running any code, or None for other expressions."""
    if isinstance(expression, ast.Attribute):
        return inspect.getattr_static(_look_up(expression.value, frame), expression.attr, None)
    if isinstance(expression, ast.Name):
        scopes = (frame.f_locals, frame.f_globals, frame.f_builtins)
        return next((scope[expression.id] for scope in scopes if expression.id in scope), None)
    return None
