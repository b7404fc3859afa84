"""Lets a block send its last request although its task is cancelled.

asyncio can cancel a task while it leaves the block. anyio, and so FastAPI, cancels every later `await` too.

The store's client has the same module, since neither package imports the other.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Final, TypeVar

Result = TypeVar("Result")

CANCELLED_WAIT_S_MAX: Final = 2.0
"""How long a cancelled task waits for the request, since its client or event loop may close next. After that,
the request continues in the background."""

_running: Final[set[asyncio.Task[None]]] = set()
"""The event loop has only weak references to its tasks."""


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
    now_s, anyio = task.get_loop().time, sys.modules.get("anyio")
    until_s = now_s() + CANCELLED_WAIT_S_MAX
    with anyio.CancelScope(shield=True) if anyio else nullcontext():
        while not task.done() and now_s() < until_s:
            try:
                await asyncio.wait([task], timeout=until_s - now_s())
            except asyncio.CancelledError as error:
                cancelled = error  # anyio would swallow its own, and with it this one
    raise cancelled
