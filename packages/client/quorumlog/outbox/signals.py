"""Runs a relay or a consumer as a program's only work."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress


async def until_signal(run: Callable[[asyncio.Event], Awaitable[None]]) -> None:
    """Await `run` with an event that SIGINT and SIGTERM set."""
    stopped = asyncio.Event()
    with suppress(RuntimeError):  # on Windows, where an interrupt ends the process at once
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    await run(stopped)
