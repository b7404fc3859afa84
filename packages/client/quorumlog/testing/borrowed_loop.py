"""Turns the event loop of an `async def` test into an `IoLoop` for a while.

The test's pools and engines are bound to its loop, so no other loop could use them. The test's own task is
paused meanwhile. Its other tasks go on, and their timers keep their remaining time when the clock jumps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import patch

from .io_loop import Call, IoLoop, new_future, shared_loop

_STATE_OF_RUN: Final = ("_thread_id", "_stopping", "_old_agen_hooks")
"""The attributes that `run_forever` resets when it returns. Python 3.13 has added the last."""


@contextmanager
def loop_of_test() -> Iterator[IoLoop]:
    """Yield the loop for the runs of a test. Raises RuntimeError inside one that cannot be borrowed."""
    loop: Any = asyncio._get_running_loop()
    if loop is None:
        yield shared_loop()
        return
    if type(loop) is not asyncio.SelectorEventLoop:
        raise RuntimeError(
            f"virtual time needs asyncio.SelectorEventLoop, not {type(loop).__name__}: choose that for the"
            " test, or define the test with `def`"
        )
    # asyncpg's connections have kept the original `create_future`, which looks the class up in this module.
    futures = SimpleNamespace(**vars(asyncio.futures) | {"Future": new_future})
    with _paused(loop), _converted(loop), patch.object(asyncio.base_events, "futures", futures):
        yield cast(IoLoop, loop)


@contextmanager
def _paused(loop: Any) -> Iterator[None]:
    """Make a running loop look stopped, so that the block can run it."""
    task, ready = asyncio.current_task(), len(loop._ready)
    state = {name: value for name, value in vars(loop).items() if name in _STATE_OF_RUN}
    if task is not None:
        asyncio.tasks._leave_task(loop, task)
    asyncio._set_running_loop(None)
    loop._thread_id = None
    try:
        yield
    finally:
        # The interrupted iteration has counted its callbacks, and the block has run them.
        loop._ready.extend(asyncio.Handle(lambda: None, (), loop) for _ in range(ready))
        vars(loop).update(state)
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio.tasks._enter_task(loop, task)


@contextmanager
def _converted(loop: Any) -> Iterator[None]:
    """Give a stopped loop the class `IoLoop`. What it has been doing goes on in the background."""
    background, tasks = Call("the test", is_background=True), asyncio.all_tasks(loop)
    attributes, resolution = {*vars(loop)}, loop._clock_resolution

    def call_at(*arguments: Any, context: Context | None = None) -> asyncio.TimerHandle:
        if asyncio.current_task(loop) in tasks:
            context = background.in_copy_of(copy_context() if context is None else context)
        return IoLoop.call_at(loop, *arguments, context=context)

    for timer in loop._scheduled:
        timer._context = background.in_copy_of(timer._context)
    loop.__class__ = IoLoop
    loop.begin(time.monotonic())
    loop.call_at = call_at
    loop._tasks_of_calls |= tasks
    try:
        yield
    finally:
        loop.set_time(time.monotonic())
        del loop._selector.select
        for name in vars(loop).keys() - attributes:
            delattr(loop, name)
        loop.__class__, loop._clock_resolution = asyncio.SelectorEventLoop, resolution
