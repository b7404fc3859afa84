"""The background event loop thread on which a process's blocking workers and clients run."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import nullcontext
from typing import Any, Final
from weakref import WeakMethod

from ...loops import start_loop
from ...process_lock import ProcessLock
from .completion_order import CLOCK
from .environment import bind_to_current_step
from .workflow_threads import current_channel

_FORK_CALLBACKS: Final[set[WeakMethod[Callable[[], None]]]] = set()


def after_fork(callback: Callable[[], None]) -> None:
    """Call the method `callback` in each forked child, which inherits none of this process's threads.

    The method's object is held weakly, since a program may create a client for each request.
    """
    _FORK_CALLBACKS.add(WeakMethod(callback, _FORK_CALLBACKS.discard))


def _run_fork_callbacks() -> None:
    for reference in [*_FORK_CALLBACKS]:
        if callback := reference():
            callback()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_run_fork_callbacks)


class _Loop:
    """The event loop of all blocking workers in this process. Its thread lives as long as the process."""

    def __init__(self) -> None:
        self._lock = ProcessLock()
        self._reset()
        after_fork(self._reset)

    def _reset(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None

    def get(self) -> asyncio.AbstractEventLoop:
        with self._lock.get():
            if self._loop is None:
                self._loop, _ = start_loop("workflows", halts_on_fork=True)
            return self._loop


_LOOP: Final = _Loop()


def begin[Result](coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
    """Schedule a coroutine on the background loop."""
    return asyncio.run_coroutine_threadsafe(coroutine, _LOOP.get())


def call[Result](request: Coroutine[Any, Any, Result], *, awaits_workflow: bool = False) -> Result:
    """Run a request on the event loop, and block until its result is ready.

    If the caller is a workflow function, its own task awaits the request, as for an async function.
    """
    if channel := current_channel():
        return channel.wait(request)
    return result(submit(request) if awaits_workflow else begin(request))


def submit[Result](request: Coroutine[Any, Any, Result]) -> Future[Result]:
    """Schedule a request that awaits a workflow. A step or a branch may then block on the future."""
    return bind_to_current_step(begin(_as_external_wait(request) if current_channel() else request))


async def _as_external_wait[Result](request: Coroutine[Any, Any, Result]) -> Result:
    clock = CLOCK.get()
    with clock.external_wait() if clock else nullcontext():
        return await request


def check_no_loop() -> None:
    """Raise RuntimeError if the current thread is running an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError(
        "this would block the event loop: use Workflows or WorkflowClient, and await its methods"
    )


def result[Result](future: Future[Result], timeout_s: float | None = None) -> Result:
    """Block until a future is done, and cancel it if the wait is interrupted or times out."""
    try:
        return future.result(timeout_s)
    except BaseException:  # such as Ctrl-C
        future.cancel()
        raise
