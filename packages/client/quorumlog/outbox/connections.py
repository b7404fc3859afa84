"""Uses the service's database from an event loop."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from typing import Any

from ..databases import Database, Source, use
from ..io import DaemonThread, LoopIo
from .table import Result


async def use_database(
    connect: Source, body: Callable[[Database], Coroutine[Any, Any, Result]], thread: DaemonThread
) -> Result:
    """Run `body` on a connection: in the thread, or on this loop if the database is asynchronous."""

    def call() -> Any:
        try:
            return use(connect, body)
        finally:
            if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
                sys.modules["django.db"].close_old_connections()  # this thread's, as after each request

    result: Result = await LoopIo().call(call, thread)
    return result
