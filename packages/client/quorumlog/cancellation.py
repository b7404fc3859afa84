"""Helpers that shield shared futures and cleanup requests from cancellation.

A task may be cancelled during the request that ends an `async with` block, such as a commit or an abort.
Under anyio (and thus FastAPI), every subsequent `await` in the cancelled scope is cancelled as well.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final

CANCELLED_WAIT_S_MAX: Final = 2.0
"""How long a cancelled task waits for its request before leaving it to finish in the background. The task
waits because the client or the event loop may be closed as soon as it returns."""

_running: Final[set[asyncio.Task[None]]] = set()
"""Strong references to the tasks, since the event loop keeps only weak ones."""


def shield[Result](awaitable: Awaitable[Result]) -> asyncio.Future[Result]:
    """Return a future that mirrors `awaitable`, and can be cancelled without cancelling it.

    Unlike `asyncio.shield`, this does not log an exception that `awaitable` raises after the cancellation.
    Other code handles that exception, and its message may contain user data.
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
    now = task.get_loop().time
    deadline = now() + CANCELLED_WAIT_S_MAX
    with shielded():
        while not task.done() and now() < deadline:
            try:
                await asyncio.wait([task], timeout=deadline - now())
            except asyncio.CancelledError as error:
                cancelled = error  # keep the most recent, since anyio swallows its own cancellations
    raise cancelled
