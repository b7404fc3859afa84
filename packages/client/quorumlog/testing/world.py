"""The `World` of a simulated worker. Blocking code takes turns with the event loop, for determinism."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from queue import SimpleQueue
from threading import RLock
from typing import Any, Final, NamedTuple, NoReturn, TypeAlias, TypeVar

from ..http import Reply
from ..responses import Response
from ..signing import VerifiedQuery
from ..workflows.branches import Branch
from ..workflows.children import CALLER
from .io_loop import IoLoop

Result = TypeVar("Result")

Service: TypeAlias = Callable[[Mapping[str, str], bytes], Response | Awaitable[Response]]
"""Takes the query and the body of a call, such as `functools.partial(answer_call, connect, work)`. The query
counts as verified, since the call never leaves this process."""

BEGAN_UNIX_S: Final = 1_700_000_000.0

_AWAITED: Final[ContextVar[list[asyncio.Task[Any]]]] = ContextVar("awaited")
"""What the current blocking step has waited for. Cancelling the step cancels these."""


class _Request(NamedTuple):
    """A coroutine that the thread of a workflow function waits for, such as a child workflow."""

    coroutine: Coroutine[Any, Any, Any]
    context: Context
    ended: Future[asyncio.Task[Any]]


class SimulatedWorld:
    """Implements `World`. `give_up` ends the run with a message."""

    def __init__(
        self, loop: IoLoop, services: Mapping[str, Service], give_up: Callable[[str], NoReturn]
    ) -> None:
        self._loop = loop
        self._services = services
        self._give_up = give_up
        self._requests: SimpleQueue[_Request | None] = SimpleQueue()
        """Only one thread runs at a time, and it waits for each of its requests."""
        self._driving = RLock()

    def unix_s(self) -> float:
        return BEGAN_UNIX_S + self._loop.time()

    def unix_ms(self) -> int:
        return round(self.unix_s() * 1000)

    async def call(self, function: Callable[[], Any]) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function()
        awaited: list[asyncio.Task[Any]] = []
        context = copy_context()
        context.run(_AWAITED.set, awaited)
        ended = self._loop.run_in_executor(None, context.run, function)
        try:
            result = await asyncio.shield(ended)
        except asyncio.CancelledError:
            for task in awaited:
                task.cancel()
            result = await ended
            if inspect.iscoroutine(result):
                result.close()
                raise
        return await result if inspect.isawaitable(result) else result

    async def listen(self, thread: Future[Result]) -> Result:
        """Block the event loop until the thread comes to a step, or waits for a child workflow."""
        thread.add_done_callback(lambda _: self._requests.put(None))
        while not thread.done():
            if request := self._requests.get():
                task = self._loop.create_task(request.coroutine, context=request.context)
                try:
                    await asyncio.wait([task])
                finally:
                    task.cancel()
                    request.ended.set_result(task)
        return thread.result()

    def run_for_thread(self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Run a coroutine to its end for blocking code, and return its outcome."""
        caller = CALLER.get()
        if not isinstance(caller, Branch):  # a step, for which the event loop has stopped
            with self._driving:
                task = self._loop.create_task(coroutine)
                _AWAITED.get([]).append(task)
                with suppress(asyncio.CancelledError):
                    self._loop.run(asyncio.wait([task]))
        elif caller.execution.is_over:  # nobody listens to this thread any more
            coroutine.close()
            raise CancelledError
        else:
            request = _Request(coroutine, copy_context(), Future())
            self._requests.put(request)
            task = request.ended.result()
        outcome: Future[Result] = Future()
        if not task.done() or task.cancelled():
            outcome.cancel()
        elif error := task.exception():
            outcome.set_exception(error)
        else:
            outcome.set_result(task.result())
        return outcome

    async def post(self, url: str, params: Mapping[str, str], payload: str, timeout_s: float) -> Reply:
        if url not in self._services:
            self._give_up(f"nobody answers at {url}: name it in `services`")
        answer = self._services[url](VerifiedQuery(params), payload.encode())
        response = await answer if inspect.isawaitable(answer) else answer
        return Reply(response.status, response.body)

    def stop_steps(self) -> None:
        pass

    async def close(self) -> None:
        pass
