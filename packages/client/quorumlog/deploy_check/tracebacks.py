"""Finds the line of service code where a workflow is currently executing or raised an exception."""

import asyncio
import sys
import sysconfig
import threading
from collections.abc import Iterable, Iterator
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any, Final

from ..workflows.introspection.functions import globals_of, unwrap
from ..workflows.introspection.shared_state import package_of
from ..workflows.introspection.tasks import blocked_threads, frames_of
from ..workflows.runtime.workflow_threads import Channel, in_thread
from .verdicts import Location

type Stack = Iterable[tuple[FrameType, int]]
"""Frames and their line numbers, innermost first."""

_LIBRARIES: Final = ("<frozen ", *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))


def find_user_line(function: object, stacks: Iterable[Stack]) -> Location:
    """Return the first line of service code in `stacks`, or else the definition of `function`."""
    service_package = package_of(globals_of(function).get("__name__"))
    for stack in stacks:
        for frame, line in stack:
            package, file = package_of(frame.f_globals.get("__name__")), frame.f_code.co_filename
            if package != "quorumlog" and (package == service_package or not file.startswith(_LIBRARIES)):
                return Location(file, line)
    code = getattr(unwrap(function), "__code__", None)
    return Location(code.co_filename, code.co_firstlineno) if code else Location()


def error_stack(error: BaseException) -> Stack:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return [*walk_tb(error.__traceback__)][::-1]


def caller_stack() -> Stack:
    return _splice_thread_frames(walk_stack(sys._getframe()))


def task_stack(task: asyncio.Task[Any]) -> Stack:
    return _splice_thread_frames([(frame, frame.f_lineno) for frame in frames_of(task)][::-1])


def busy_thread_stacks(loop_thread: threading.Thread) -> Iterator[Stack]:
    """Yield the stacks of the event loop and of the blocking functions that are not waiting for it."""
    innermost = sys._current_frames()
    for thread in (loop_thread, *(other for other in threading.enumerate() if other.name == "workflow")):
        if frame := innermost.get(thread.ident or 0):
            stack = [*walk_stack(frame)]
            if not any(caller.f_code is Channel.wait.__code__ for caller, _ in stack):
                yield stack


def _splice_thread_frames(stack: Stack) -> Stack:
    """Insert a blocking function's frames at the point where a task waits on its behalf."""
    for frame, line in stack:
        if frame.f_code is in_thread.__code__:
            waiting = blocked_threads(Channel.wait).get(frame.f_locals["channel"], ())
            yield from ((blocked, blocked.f_lineno) for blocked in waiting)
        yield frame, line
