"""The `Environment` of a simulated worker. For determinism, the loop stops while blocking code runs.

A workflow may read the time and draw random numbers only inside steps. During a test, its module sees fakes
whose values change after each crash, so a workflow that branches on them diverges on replay and fails.
"""

from __future__ import annotations

import asyncio
import datetime
import inspect
import random
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from copy import copy
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from threading import RLock, get_ident
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from .._protocol.signing import configured_keys
from ..cancellation import shield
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


START_UNIX_S: Final = 1_700_000_000.0

_AWAITED: Final[ContextVar[list[asyncio.Task[Any]]]] = ContextVar("awaited")
"""The tasks that the current blocking step has awaited. They are cancelled with the step."""

in_step: ContextVar[bool] = ContextVar("in_step", default=False)


@dataclass
class TimedAttempt:
    """The running attempt of a step that has a timeout."""

    timeout_s: float
    hang_s: float
    """How long the attempt hangs before its function is called."""
    killed: asyncio.Future[None]
    """Resolved when the attempt's process is killed."""


TIMED: Final[ContextVar[TimedAttempt | None]] = ContextVar("timed", default=None)
IN_START: Final = ContextVar("in_start", default=False)
"""True inside the test's `start` function, which represents the world outside the workers."""


class _Request(NamedTuple):
    """A coroutine that the thread of a workflow function waits for, such as a child workflow."""

    coroutine: Coroutine[Any, Any, Any]
    context: Context
    ended: Future[asyncio.Task[Any]]


class SimulatedEnvironment:
    """An `Environment` with virtual time, which runs blocking code while the event loop is stopped."""

    post: Callable[..., Coroutine[Any, Any, Reply]]

    def __init__(self, loop: IoLoop) -> None:
        self._loop = loop
        self._requests: SimpleQueue[_Request | None] = SimpleQueue()
        """Requests from workflow threads. Only one thread runs at a time, and it blocks on each request."""
        self._loop_lock = RLock()
        self._thread, self._real_sleep = get_ident(), time.sleep

    def unix_s(self) -> float:
        return START_UNIX_S + self._loop.time()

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
            result = await shield(ended)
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
        """A substitute for `time.sleep` that runs the event loop during a sleep in `start` or past a timeout.

        As in a real thread, a sleeping step cannot be cancelled. It stops only if its process is killed.
        """
        attempt, is_blocking = TIMED.get(), get_ident() == self._thread and not self._loop.is_running()
        if is_blocking and IN_START.get():
            self.run_for_thread(asyncio.sleep(seconds)).result()
            return
        if attempt is None or seconds <= attempt.timeout_s or not is_blocking:
            self._real_sleep(seconds)
            return
        with suppress(asyncio.CancelledError):
            waiting = asyncio.wait([attempt.killed], timeout=seconds)
            self._loop.run(self._loop.create_task(waiting, context=Context()))
        if attempt.killed.done():
            raise CancelledError

    async def listen[Result](self, thread: Future[Result]) -> Result:
        """Block the event loop until the thread reaches a step or waits for a child workflow."""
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

    def run_for_thread[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Run a coroutine to completion on behalf of blocking code, and return its outcome."""
        caller = CALLER.get()
        if not isinstance(caller, Branch):  # in a step, so the event loop is stopped
            with self._loop_lock:
                task = self._loop.create_task(coroutine)
                _AWAITED.get([]).append(task)
                with suppress(asyncio.CancelledError):
                    self._loop.run(asyncio.wait([task]))
        elif caller.execution.is_terminated:  # this thread's requests are no longer served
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
        """Return a copy for one worker, which sends its calls over `network` and signs them with its keys."""
        environment, nodes = copy(self), Nodes(LoopIo(), ["http://simulated"], "", 1.0, None)
        nodes._participants = network  # type: ignore[assignment]
        environment.post = RealEnvironment(nodes, configured_keys(flows._secrets)).post
        return environment

    def stop_steps(self) -> None:
        pass

    async def close(self) -> None:
        pass


class BiasedRandom(random.Random):
    """The random number generator of a simulated worker.

    The first draw outside a step is near 0, or near 1 after a crash, so a branch on it flips on replay.
    """

    def __init__(self, start: int) -> None:
        super().__init__(start)
        self._first = 0.999 if start % 2 else 0.001

    def random(self) -> float:
        drawn = super().random()
        if self._first and not in_step.get():
            drawn, self._first = self._first, 0.0
        return drawn

    def _randbelow(self, number: int) -> int:  # for `choice` and others
        return int(self.random() * number)


class _FakeType(type):
    """A metaclass that makes a fake behave like its base class, even as a constructor or an annotation."""

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, cls.__mro__[1])

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        return cls.__mro__[1](*arguments, **options)

    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        return handler.generate_schema(cls.__mro__[1])


class Clocks:
    """Provides fake clocks, driven by `unix_s`, and fake randomness. Records their use outside steps."""

    def __init__(self, unix_s: Callable[[], float]) -> None:
        self._unix_s = unix_s
        self.random_source = BiasedRandom(0)
        """Replaced after each crash, so that a replay draws different numbers."""
        self.calls_outside_steps: dict[str, None] = {}

    def _now(self, name: str, zone: datetime.tzinfo | None = None) -> datetime.datetime:
        self._record_read(name)
        return datetime.datetime.fromtimestamp(self._unix_s(), zone)

    def _record_read(self, name: str) -> None:
        if not in_step.get():
            self.calls_outside_steps.setdefault(name)

    def _draw(self, name: str, *arguments: Any, **options: Any) -> Any:
        return getattr(self.random_source, name)(*arguments, **options)

    def _substitutes(self) -> dict[int, Any]:
        """Return the fake for each module, class or function, keyed by the `id` of the original."""

        def recorded(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
            def read(*arguments: Any, **options: Any) -> Any:
                self._record_read(name)
                return function(*arguments, **options)

            return read

        clocks = self

        class Datetime(datetime.datetime, metaclass=_FakeType):
            @classmethod
            def now(cls, tz: datetime.tzinfo | None = None) -> Any:
                return clocks._now("datetime.now()", tz)

            @classmethod
            def today(cls) -> Any:
                return clocks._now("datetime.today()")

            @classmethod
            def utcnow(cls) -> Any:
                return clocks._now("datetime.utcnow()", datetime.UTC).replace(tzinfo=None)

        class Date(datetime.date, metaclass=_FakeType):
            @classmethod
            def today(cls) -> Any:
                return clocks._now("date.today()").date()

        functions: dict[Any, Any] = {
            time.time: recorded("time.time()", self._unix_s),
            time.time_ns: recorded("time.time_ns()", lambda: round(self._unix_s() * 1e9)),
            uuid.uuid4: recorded(
                "uuid4()", lambda: uuid.UUID(int=self.random_source.getrandbits(128), version=4)
            ),
        }
        for name in ("random", "randint", "randrange", "choice", "choices", "sample", "shuffle", "uniform"):
            functions[getattr(random, name)] = recorded(f"random.{name}()", partial(self._draw, name))
        substitutes = {id(original): substitute for original, substitute in functions.items()}
        substitutes |= {id(datetime.datetime): Datetime, id(datetime.date): Date}
        for module in (time, random, uuid, datetime):
            substitutes[id(module)] = _module(module, substitutes)
        return substitutes

    @contextmanager
    def patch_globals(self, names: dict[str, Any]) -> Iterator[None]:
        """Replace clocks and random functions among a module's globals, `names`, during the block."""
        substitutes = self._substitutes()
        originals = {name: value for name, value in names.items() if id(value) in substitutes}
        names.update((name, substitutes[id(value)]) for name, value in originals.items())
        try:
            yield
        finally:
            names.update(originals)


def _module(module: ModuleType, substitutes: dict[int, Any]) -> SimpleNamespace:
    names = vars(module)
    return SimpleNamespace(**{name: substitutes.get(id(value), value) for name, value in names.items()})
