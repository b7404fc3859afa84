# What a workflow can do. Each method is a step: its result is stored before the next one begins.

from __future__ import annotations

import asyncio
import inspect
import logging
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, MutableMapping, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, TypeVar, TypeVarTuple, overload
from urllib.parse import urlsplit

from ..answers import verdict
from ..barrier import Barrier, Json, create_table, lacks_table
from ..databases import Source, check_source
from ..errors import Refused
from ..http import split_url
from ..nodes import content_of, message_of
from ..transactions import to_payload
from .execution import WAIT, Branches, Execution, Making, raise_first
from .models import restored
from .places import transaction

logger = logging.getLogger("quorumlog.workflows")

Result = TypeVar("Result")
Second = TypeVar("Second")
Third = TypeVar("Third")
Arguments = TypeVarTuple("Arguments")

CLOCKS_S: Final = 5.0
"""So much the clocks of two machines may differ."""
KIND: Final = "workflow"
"""What participants and barriers get as the type of the transaction."""


class Run:
    """One workflow, for its function. Pass it on to functions that make steps."""

    def __init__(self, execution: Execution, row: str = "", branches: Branches | None = None) -> None:
        # `row`: the beginning of the places of its steps, if it is one of several `branches`.
        self._execution = execution
        self._row = row
        self._branches = branches or execution.branches
        self._places = 0
        """The number of steps so far."""

    async def call(self, function: Callable[..., Awaitable[Result]], *args: Any, **kwargs: Any) -> Result:
        # Run a function with this. If it waits for another workflow, it need not make a step for that.
        WAIT.set(self._branches.unless_closed)
        return await function(self, *args, **kwargs)

    @property
    def id(self) -> str:
        """The id under which the workflow was begun."""
        return self._execution.gid

    @property
    def due(self) -> datetime | None:
        """The time for which a schedule has begun it, in UTC; None if somebody else has."""
        due = self._execution.claim.due_unix_s
        return datetime.fromtimestamp(due, UTC) if due else None

    @property
    def logger(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger for the workflow. It is silent about what an earlier process has logged already."""
        return _Logger(logger, self._execution)

    @overload
    async def step(
        self,
        function: Callable[[*Arguments], Awaitable[Result]],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Result: ...
    @overload
    async def step(
        self,
        function: Callable[[*Arguments], Result],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Result: ...
    async def step(
        self, function: Callable[..., Any], *arguments: *Arguments, undo: Callable[..., object] | None = None
    ) -> Any:
        """Call any function, and return its result, which must be JSON. One without `async` runs in a thread.

        It runs at least once: if this process dies before the result is stored, it runs again. If it raises
        Refused, it has done nothing, and will not be repeated. After any other exception it is.

        `undo` gets the same arguments if the workflow is rolled back. If it has a keyword-only parameter
        `result`, it also gets the result, or None if nobody knows that.
        """
        _check_call(function, arguments)
        if undo is not None:
            _check_call(undo, arguments, is_undo=True)
        call = self._execution.world.call
        return await self._work(
            "step", function, undo, lambda _, function, **named: call(partial(function, *arguments, **named))
        )

    @overload
    async def transaction(
        self,
        connect: Source,
        work: Callable[[Any, *Arguments], Awaitable[Result]],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Result: ...
    @overload
    async def transaction(
        self,
        connect: Source,
        work: Callable[[Any, *Arguments], Result],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Result: ...
    async def transaction(
        self,
        connect: Source,
        work: Callable[..., Any],
        *arguments: *Arguments,
        undo: Callable[..., object] | None = None,
    ) -> Any:
        """Do `work` exactly once, in a transaction of your own database, and return its result.

        `work` gets a cursor or a connection before the arguments, as behind a `Barrier`, and must not commit.
        `undo` is as for `step`, and gets a cursor or a connection, too.
        """
        check_source(connect)
        _check_call(work, (None, *arguments))
        if undo is not None:
            _check_call(undo, (None, *arguments), is_undo=True)

        def call(place: tuple[str, str], work: Callable[..., Any], **named: Json) -> Awaitable[Json]:
            return self._transact(connect, *place, lambda handle: work(handle, *arguments, **named))

        return await self._work("transaction", work, undo, call)

    async def _work(
        self,
        kind: str,
        function: Callable[..., Any],
        undo: Callable[..., Any] | None,
        call: Callable[..., Any],
    ) -> Any:
        # Make a step of a function. `call` calls that, or what undoes it.
        branch = self._next()
        making = Making(
            kind,
            name_of(function),
            lambda: call((branch, "action"), function),
            undo and (lambda result: call((branch, "compensate"), undo, **_with_result(undo, result))),
            name_of(undo) if undo else "",
        )
        return restored(function, await self._step(making, branch))

    async def _transact(self, connect: Source, branch: str, op: str, work: Callable[[Any], Any]) -> Json:
        call = self._execution.world.call
        barrier = Barrier(self.id, KIND, branch, op)
        with transaction():
            try:
                return await call(lambda: barrier.call(connect, work))
            except Exception as error:
                if not lacks_table(error):
                    raise
                await call(lambda: create_table(connect))
                return await call(lambda: barrier.call(connect, work))

    async def post(self, url: str, payload: Any = None, *, undo: str = "") -> Json:
        """Call another service, and return its answer. Status 409 is a refusal.

        The call has the parameters of a participant. So one with a barrier does its work exactly once, and
        undoes it at the URL `undo`, which gets the same payload. Any other can tell a repeated call by the
        parameters `gid` and `branch_id`.
        """
        for called in filter(None, (url, undo)):
            split_url(called)
        content = to_payload(payload)
        branch = self._next()

        async def call(url: str, op: str) -> Json:
            params = {"gid": self.id, "trans_type": KIND, "branch_id": branch, "op": op}
            reply = await self._execution.world.post(url, params, content)
            found = verdict(reply.status, reply.text)
            if found == "FAILURE":
                raise Refused(message_of(reply))
            if found != "SUCCESS":
                raise ConnectionError(f"{url}: {reply.status or 'no answer'}: {message_of(reply)[:200]}")
            return content_of(reply) if reply.text else None

        making = Making(
            "post",
            urlsplit(url)._replace(query="", fragment="").geturl(),
            lambda: call(url, "action"),
            (lambda result: call(undo, "compensate")) if undo else None,
            undo,
        )
        return await self._step(making, branch)

    async def sleep(self, seconds: float) -> None:
        """Wait, also over the end of this process."""
        world = self._execution.world
        wake_unix_ms = await self._step(Making("sleep", "pause", self._after(seconds)))
        if self._execution.has_more(self._row):
            return  # it is over, whatever the clock says here
        left_s = max(0, wake_unix_ms - world.unix_ms()) / 1000
        if self._branches.is_closed and left_s <= CLOCKS_S:
            return  # perhaps it was over elsewhere. Then the next step may have been made, and must be undone
        await self._branches.unless_closed(world.sleep(left_s))

    @overload
    async def gather(
        self, first: Callable[[Run], Awaitable[Result]], second: Callable[[Run], Awaitable[Second]], /
    ) -> tuple[Result, Second]: ...
    @overload
    async def gather(
        self,
        first: Callable[[Run], Awaitable[Result]],
        second: Callable[[Run], Awaitable[Second]],
        third: Callable[[Run], Awaitable[Third]],
        /,
    ) -> tuple[Result, Second, Third]: ...
    @overload
    async def gather(self, *functions: Callable[[Run], Awaitable[Result]]) -> tuple[Result, ...]: ...
    async def gather(self, *functions: Callable[[Run], Awaitable[Any]]) -> tuple[Any, ...]:
        """Run functions side by side, each with a `Run` of its own. Return their results in the same order.

        If one raises an exception, the others make no further step, and then it is raised here.
        """
        async with self._side_by_side(functions) as tasks:
            await asyncio.wait(tasks)
        return tuple(task.result() for task in tasks)

    async def as_finished(
        self, *functions: Callable[[Run], Awaitable[Result]]
    ) -> AsyncGenerator[tuple[int, Result], None]:
        """Run functions side by side. Yield the number of each, from 0, and its result, in the order in which
        they finish. If you leave the loop, the others make no further step."""
        async with self._side_by_side(functions) as tasks:
            left = {*range(len(tasks))}

            async def finished() -> Json:
                await asyncio.wait([tasks[number] for number in left], return_when=asyncio.FIRST_COMPLETED)
                return min(number for number in left if tasks[number].done())

            while left:
                number = await self._step(Making("order", "the next to finish", finished, is_work=False))
                left.remove(number)
                await asyncio.wait([tasks[number]])
                yield number, tasks[number].result()

    @asynccontextmanager
    async def _side_by_side(
        self, functions: Sequence[Callable[[Run], Awaitable[Result]]]
    ) -> AsyncIterator[list[asyncio.Task[Result]]]:
        # Begin functions side by side, and wait for their end. Raises what was raised first.
        if not functions:
            raise TypeError("pass at least one function")
        for function in functions:
            _check_call(function, (None,))
        branches = Branches(self._branches)

        async def run(function: Callable[[Run], Awaitable[Result]], row: str) -> Result:
            try:
                return await Run(self._execution, row, branches).call(function)
            except BaseException:
                branches.close()
                raise

        rows = [f"{self._next()}." for _ in functions]
        tasks = [
            asyncio.create_task(run(function, row)) for function, row in zip(functions, rows, strict=True)
        ]
        for task in tasks:
            self._execution.rows.add(task)
            task.add_done_callback(self._execution.rows.discard)
        raised: list[BaseException] = []
        try:
            yield tasks
        except asyncio.CancelledError:
            for task in tasks:
                task.cancel()
            raise
        except GeneratorExit:
            raise
        except BaseException as error:  # perhaps of a branch that ended only because of another one
            raised.append(error)
        finally:
            branches.close()
            try:
                await asyncio.wait(tasks)
            finally:
                for task in tasks:  # if this one is cancelled only now
                    task.cancel()
        raised += filter(None, (task.exception() for task in tasks))
        raise_first(raised)

    async def event(self, name: str, *, timeout_s: float | None = None) -> Json:
        """Wait until somebody tells the workflow something under this name, and return that.

        Raises TimeoutError after `timeout_s`. Another call with the same name returns the same.
        """
        execution = self._execution
        if name in execution.received:
            places = (f"{self._row}{self._places + number:02}" for number in (1, 2))
            if not execution.has_waited(name, *places, is_timed=timeout_s is not None):
                return execution.received[name]
        until = float("inf")
        if timeout_s is not None:
            until = await self._step(Making("timer", "pause", self._after(timeout_s)))
        making = Making("event", name, lambda: execution.event(name, until), is_work=False)
        told = await self._step(making)
        if not told:
            raise TimeoutError(f"workflow {self.id} was not told {name} in time")
        execution.received[name] = told[0]
        execution.tell(name)  # to other branches that wait for it
        return told[0]

    def _after(self, seconds: float) -> Callable[[], Awaitable[Json]]:
        pause_ms = round(1000 * float(seconds))

        async def wake() -> Json:
            return self._execution.world.unix_ms() + pause_ms

        return wake

    async def now(self) -> datetime:
        """Return the time in UTC, always the same for the same workflow."""
        unix_ms = await self._step(Making("now", "the time", self._after(0)))
        return datetime.fromtimestamp(unix_ms / 1000, UTC)

    async def uuid(self) -> uuid.UUID:
        """Return a random UUID, always the same for the same workflow."""

        async def draw() -> Json:
            return str(uuid.uuid4())

        return uuid.UUID(await self._step(Making("uuid", "a random id", draw)))

    async def listen(self, thread: Future[Result]) -> Result:
        # Wait for a thread that runs a part of the workflow (`SyncRun`).
        return await self._execution.listen(thread)

    def _next(self) -> str:
        # Return the place of the next step.
        self._places += 1
        return f"{self._row}{self._places:02}"

    async def _step(self, making: Making, branch: str = "") -> Json:
        return await self._execution.step(self._row, branch or self._next(), making, self._branches)


class _Logger(logging.LoggerAdapter[logging.Logger]):
    def __init__(self, logger: logging.Logger, execution: Execution) -> None:
        super().__init__(logger, {"workflow": execution.gid})
        self._execution = execution

    def isEnabledFor(self, level: int) -> bool:
        return not self._execution.is_repeating and super().isEnabledFor(level)

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        return f"workflow {self._execution.gid}: {msg}", kwargs


def name_of(function: Callable[..., Any]) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", None) or type(function).__name__


def _check_call(function: Callable[..., Any], arguments: Sequence[Any], *, is_undo: bool = False) -> None:
    # Raises TypeError if the function does not take these arguments. A step would fail for ever because of
    # that.
    if not callable(function):
        raise TypeError(f"pass f, 3 instead of f(3): expected a function, got {type(function).__name__}")
    with suppress(ValueError):  # some of those in C have no signature
        named = _with_result(function, None) if is_undo else {}
        inspect.signature(function, follow_wrapped=False).bind(*arguments, **named)


def _with_result(undo: Callable[..., object], result: Json) -> dict[str, Json]:
    # Return the arguments by name of a function that undoes a step with this result.
    parameter = inspect.signature(undo).parameters.get("result")
    is_wanted = parameter is not None and parameter.kind is parameter.KEYWORD_ONLY
    return {"result": result} if is_wanted else {}
