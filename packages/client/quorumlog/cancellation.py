"""Protection from cancellation: for a shared future, and for the last request of a block.

asyncio can cancel a task as it exits the block. anyio (and thus FastAPI) also cancels every later `await`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

CANCELLED_WAIT_S_MAX: Final = 2.0
"""How long a cancelled task waits for the request, since its client or event loop may close next. After that,
the request continues in the background."""

_running: Final[set[asyncio.Task[None]]] = set()
"""Strong references to the tasks, since the event loop keeps only weak ones."""


def shield[Result](awaitable: Awaitable[Result]) -> asyncio.Future[Result]:
    """Return a future that mirrors `awaitable`, and can be cancelled without cancelling it.

    Unlike `asyncio.shield`, this logs no later failure that other code handles, since it may quote user data.
    """
    inner = asyncio.ensure_future(awaitable)
    if inner.done():
        return inner
    outer: asyncio.Future[Result] = inner.get_loop().create_future()

    def copy_outcome(_: object) -> None:
        if outer.done() or inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(copy_outcome)
    outer.add_done_callback(lambda _: inner.remove_done_callback(copy_outcome))
    return outer


def shielded() -> AbstractContextManager[object]:
    """Return a context manager that shields `await`s from anyio's cancellation."""
    with suppress(RuntimeError):  # there is no event loop
        if (anyio := sys.modules.get("anyio")) and asyncio.current_task():
            scope: AbstractContextManager[object] = anyio.CancelScope(shield=True)
            return scope
    return nullcontext()


async def despite_cancellation[Result](request: Callable[[], Awaitable[Result]]) -> Result:
    """Await an idempotent request. If cancelled, repeat it in a separate task, then raise CancelledError."""

    async def repeat() -> None:
        with suppress(Exception):  # the caller sees only the cancellation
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
                cancelled = error  # raise the latest, since anyio would swallow its own
    raise cancelled
