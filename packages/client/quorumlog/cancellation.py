"""Lets a block send its last request although its task is cancelled.

asyncio can cancel a task while it leaves the block. anyio, and so FastAPI, cancels every later `await` too.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final, TypeVar

Result = TypeVar("Result")

CANCELLED_WAIT_S_MAX: Final = 2.0
"""How long a cancelled task waits for the request, since its client or event loop may close next. After that,
the request continues in the background."""

_running: Final[set[asyncio.Task[None]]] = set()
"""The event loop has only weak references to its tasks."""


def shielded() -> AbstractContextManager[object]:
    """Return a block whose `await`s anyio does not cancel."""
    with suppress(RuntimeError):  # there is no event loop
        if (anyio := sys.modules.get("anyio")) and asyncio.current_task():
            scope: AbstractContextManager[object] = anyio.CancelScope(shield=True)
            return scope
    return nullcontext()


async def despite_cancellation(request: Callable[[], Awaitable[Result]]) -> Result:
    """Return the result of an idempotent request. If it is cancelled, repeat it in a task of its own, and
    then raise CancelledError."""

    async def repeat() -> None:
        with suppress(Exception):  # the caller learns only that it was cancelled
            await request()

    try:
        return await request()
    except asyncio.CancelledError as error:
        cancelled = error
    task = asyncio.create_task(repeat())
    _running.add(task)
    task.add_done_callback(_running.discard)
    now_s = task.get_loop().time
    until_s = now_s() + CANCELLED_WAIT_S_MAX
    with shielded():
        while not task.done() and now_s() < until_s:
            try:
                await asyncio.wait([task], timeout=until_s - now_s())
            except asyncio.CancelledError as error:
                cancelled = error  # anyio would swallow its own, and with it this one
    raise cancelled
