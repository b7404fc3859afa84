"""Finds the waiting workflows whose result a suspension might change.

A suspension cancels the function, so its cleanup code runs early. The replay then skips the steps, so what
they have changed in the function's objects is lost, and `invocations.py` cannot see every change.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Iterator
from threading import get_ident
from types import FrameType
from typing import Final

from ..execution.execution import Execution
from ..introspection.cleanup import frames_of, pending_cleanup
from ..introspection.external_waits import owner_of
from ..introspection.shared_state import package_of, shared_among
from ..runtime.workflow_threads import Waiting, in_thread
from ..steps.invocations import Invocation

_ENGINE: Final = ("quorumlog", "asyncio", "threading")
"""The packages whose own cleanup code does not count."""


def doubts_about(executions: Collection[Execution]) -> dict[Execution, str]:
    """Return those that should stay in memory, each with the reason."""
    _note_opaque_objects([each for each in executions if not each.replay_doubt])
    doubts = {each: each.replay_doubt for each in executions if each.replay_doubt}
    threads = _waiting_threads()
    for task in asyncio.all_tasks():
        owner = owner_of(task)
        if owner is not None and owner in executions and owner not in doubts:
            if cleanup := next(filter(None, _cleanups(task, threads)), ""):
                doubts[owner] = f"{cleanup} would run early"
    return doubts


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
            execution.replay_doubt = f"the step {step.step.name} may have changed its {type(own[0]).__name__}"


def _invocations(execution: Execution) -> list[Invocation]:
    actions = (each.work.action for each in execution.replay.operations.values() if each.work)
    return [action for action in actions if isinstance(action, Invocation)]


def _cleanups(task: asyncio.Task[object], threads: dict[Waiting, list[FrameType]]) -> Iterator[str]:
    """Yield the pending cleanup of each frame of a task, and of the thread of a blocking function."""
    frames = [*frames_of(task)]
    for frame in frames:
        if frame.f_code is in_thread.__code__:
            if (thread := threads.get(frame.f_locals["waiting"])) is None:
                yield "the cleanup code of a thread"
            frames += thread or ()
        elif package_of(frame.f_globals.get("__name__")) not in _ENGINE:
            yield pending_cleanup(frame)


def _waiting_threads() -> dict[Waiting, list[FrameType]]:
    """Return the frames of each blocking function that waits for the event loop."""
    found, others = {}, sys._current_frames()
    del others[get_ident()]  # this frame would refer to itself, and keep its callers' variables in memory
    for innermost in others.values():
        frame: FrameType | None = innermost
        while frame is not None and frame.f_code is not Waiting.wait.__code__:
            frame = frame.f_back
        if frame is not None:
            frames = found[frame.f_locals["self"]] = list[FrameType]()
            while frame := frame.f_back:
                frames.append(frame)
    return found
