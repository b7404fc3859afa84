"""The stacks that show where a workflow is currently executing."""

import asyncio
import sys
import threading
from collections.abc import Iterator
from traceback import walk_stack
from typing import Any

from ..workflows.introspection.lines import Stack
from ..workflows.introspection.tasks import blocked_threads, frames_of
from ..workflows.runtime.workflow_threads import Channel, in_thread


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
