"""Uses the service's database from an event loop."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from ..databases import Database, Source, use
from ..databases.base import Result
from ..databases.scopes import like_a_request
from ..io import DaemonThread, LoopIo


def use_like_a_request(connect: Source, body: Callable[[Database], Coroutine[Any, Any, Any]]) -> Any:
    """Run `body` on a connection that no other thread has. If that is asynchronous, await the result."""
    with like_a_request():
        return use(connect, body)


async def use_database(
    connect: Source, body: Callable[[Database], Coroutine[Any, Any, Result]], thread: DaemonThread
) -> Result:
    """Run `body` on a connection: in the thread, or on this loop if the database is asynchronous."""
    result: Result = await LoopIo().call(lambda: use_like_a_request(connect, body), thread)
    return result
