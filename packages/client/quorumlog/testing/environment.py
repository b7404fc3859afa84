"""The `Environment` of a simulated worker. Blocking code takes turns with the event loop, for determinism."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from copy import copy
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from threading import RLock, get_ident
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypeVar

from .._protocol.signing import configured_keys
from ..http import Reply
from ..io import LoopIo
from ..nodes import Nodes
from ..workflows import Workflows
from ..workflows.execution.state import CALLER
from ..workflows.runtime.environment import RealEnvironment
from ..workflows.steps.branches import Branch
from .io_loop import IoLoop

if TYPE_CHECKING:
    from .services import Network

Result = TypeVar("Result")

BEGAN_UNIX_S: Final = 1_700_000_000.0

_AWAITED: Final[ContextVar[list[asyncio.Task[Any]]]] = ContextVar("awaited")
"""What the current blocking step has waited for. Cancelling the step cancels these."""


@dataclass
class TimedAttempt:
    """An attempt of a step that has a timeout."""

    timeout_s: float
    hang_s: float
    """How long it hangs before its function is called."""
    killed: asyncio.Future[None]
    """The end of its process."""


TIMED: Final[ContextVar[TimedAttempt | None]] = ContextVar("timed", default=None)
IN_START: Final = ContextVar("in_start", default=False)
"""Whether this is the test's function `start`, which stands for the world outside the workers."""


class _Request(NamedTuple):
    """A coroutine that the thread of a workflow function waits for, such as a child workflow."""

    coroutine: Coroutine[Any, Any, Any]
    context: Context
    ended: Future[asyncio.Task[Any]]


class SimulatedWorld:
    """Implements `Environment`."""

    post: Callable[..., Coroutine[Any, Any, Reply]]

    def __init__(self, loop: IoLoop) -> None:
        self._loop = loop
        self._requests: SimpleQueue[_Request | None] = SimpleQueue()
        """Only one thread runs at a time, and it waits for each of its requests."""
        self._driving = RLock()
        self._thread, self._really_sleep = get_ident(), time.sleep

    def unix_s(self) -> float:
        return BEGAN_UNIX_S + self._loop.time()

    def unix_ms(self) -> int:
        return round(self.unix_s() * 1000)

    async def call(self, function: Callable[[], Any]) -> Any:
        hang_s = 0.0
        if attempt := TIMED.get():
            hang_s, attempt.hang_s = attempt.hang_s, 0.0
        if inspect.iscoroutinefunction(function):
            if hang_s:
                await asyncio.sleep(hang_s)
            return await function()
        if hang_s:
            function = partial(self._call_after, hang_s, function)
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

    def _call_after(self, seconds: float, function: Callable[[], Any]) -> Any:
        self.sleep(seconds)
        return function()

    def sleep(self, seconds: float) -> None:
        """Replaces `time.sleep`. The event loop goes on if `start` sleeps, or a step beyond its timeout.

        Like a thread, the step cannot be cancelled, and ends with its process.
        """
        attempt, is_blocking = TIMED.get(), get_ident() == self._thread and not self._loop.is_running()
        if is_blocking and IN_START.get():
            self.run_for_thread(asyncio.sleep(seconds)).result()
            return
        if attempt is None or seconds <= attempt.timeout_s or not is_blocking:
            self._really_sleep(seconds)
            return
        with suppress(asyncio.CancelledError):
            waiting = asyncio.wait([attempt.killed], timeout=seconds)
            self._loop.run(self._loop.create_task(waiting, context=Context()))
        if attempt.killed.done():
            raise CancelledError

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

    def of(self, flows: Workflows, network: Network) -> Self:
        """Return the world of one worker, whose calls have its signature."""
        world, nodes = copy(self), Nodes(LoopIo(), ["http://simulated"], "", 1.0, None)
        nodes._participants = network  # type: ignore[assignment]
        world.post = RealEnvironment(nodes, configured_keys(flows._secrets)).post
        return world

    def stop_steps(self) -> None:
        pass

    async def close(self) -> None:
        pass
