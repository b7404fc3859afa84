"""The real environment of a worker: the wall clock, threads and other services."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, TypeVar

from ..._protocol.signing import Keys
from ...http import Reply
from ...nodes import Nodes
from .thread_pool import StepThreads

Result = TypeVar("Result")


class RealEnvironment:
    """The `Environment` of a worker on this process's event loop."""

    def __init__(self, nodes: Nodes, keys: Keys = ()) -> None:
        self._nodes = nodes
        self._keys = keys
        self.threads = StepThreads()

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    async def call(self, function: Callable[[], Any]) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function()
        result = await self.threads.call(function)
        if not inspect.isawaitable(result):
            return result
        task = asyncio.current_task()
        if task is not None and task.cancelling() and inspect.iscoroutine(result):
            result.close()
            raise asyncio.CancelledError
        return await result

    async def listen(self, thread: Future[Result]) -> Result:
        """Wait for the thread's message. The shield keeps its future open if this task is cancelled."""
        return await asyncio.shield(asyncio.wrap_future(thread))

    async def post(
        self, url: str, params: Mapping[str, str], payload: str, timeout_s: float, headers: Mapping[str, str]
    ) -> Reply:
        return await self._nodes.call(url, params, payload, timeout_s, self._keys, headers)

    def stop_steps(self) -> None:
        self.threads.close()

    async def close(self) -> None:
        await self._nodes.close()
