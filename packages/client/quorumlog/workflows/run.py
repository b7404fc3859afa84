"""`Run`, the API of a workflow function. Each step's result is recorded before the next step begins."""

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
from ..databases import Source, check_source, use
from ..errors import Refused
from ..http import split_url
from ..nodes import content_of, message_of
from ..transactions import to_payload
from ..values import UNKNOWN, InvalidValue, NotStorable, from_json
from .arguments import decode_result, step_result_type, undo_result_type
from .execution import WAIT, Branches, Execution, Making, raise_first
from .places import transaction

logger = logging.getLogger("quorumlog.workflows")

Result = TypeVar("Result")
Second = TypeVar("Second")
Third = TypeVar("Third")
Arguments = TypeVarTuple("Arguments")

CLOCKS_S: Final = 5.0
"""The clock skew between two machines that is tolerated."""
KIND: Final = "workflow"
"""The `trans_type` that participants and barriers get."""


class Run:
    """The context of one running workflow. The function gets it as its first argument.

    Each method is a *step*: the coordinator records its result. After a crash, another worker replays the
    function from its beginning, and recorded steps return their results without running again. So the
    function must be deterministic: use steps for all I/O, clocks and random numbers. Pass the `Run` on to
    helper functions that execute steps.
    """

    def __init__(self, execution: Execution, row: str = "", branches: Branches | None = None) -> None:
        """Internal: the worker creates it. In a concurrent branch, `row` is the prefix of its step ids."""
        self._execution = execution
        self._row = row
        self._branches = branches or execution.branches
        self._places = 0
        """The number of steps so far."""

    async def call(self, function: Callable[..., Awaitable[Result]], *args: Any, **kwargs: Any) -> Result:
        """Internal: call a workflow function with this context, in which it may await child workflows."""
        WAIT.set(self._branches.unless_closed)
        return await function(self, *args, **kwargs)

    @property
    def id(self) -> str:
        """The workflow id: the `gid` with which it was started."""
        return self._execution.gid

    @property
    def due(self) -> datetime | None:
        """The scheduled time of this run, in UTC; None if no schedule started it."""
        due = self._execution.claim.due_unix_s
        return datetime.fromtimestamp(due, UTC) if due else None

    @property
    def logger(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger that prefixes messages with the workflow id, and is silent during replay."""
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
        """Call a function as a step, record its result, and return it.

        The step runs at least once: it runs again if the worker crashes before its result is recorded, so
        make it idempotent. If it raises anything but `Refused`, it is retried with exponential backoff from
        0.5 to 60 seconds, without limit. There is no timeout.

        Args:
            function: The function to call. One defined with `def` runs in a thread. Its name identifies the
                step on replay.
            *arguments: Its arguments. They are not recorded.
            undo: The compensation, which gets the same arguments if the workflow is rolled back. If it has a
                keyword-only parameter `result`, it also gets the step's result, or None if it is unknown
                whether the step took effect. By default there is no compensation.

        Returns:
            The result after a round trip through JSON, as a pydantic model if `function` is annotated to
            return one. It may have up to 400,000 bytes.

        Raises:
            Refused: `function` raised it to say that it did nothing and must not be retried. Unless the
                workflow catches it, the workflow is rolled back.
            TypeError: `function` or `undo` does not accept these arguments.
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
        """Run `work` in a transaction of your own database as a step, exactly once, and return its result.

        A `Barrier` records the result in the same transaction, so a retry after a crash does not apply the
        work again. Its table is created if it is missing. Failures are retried as in `step`.

        Args:
            connect: The service's database: a function that opens a connection, such as `lambda:
                sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
                `django.db.connection`.
            work: Called as `work(handle, *arguments)` with a cursor, connection or session. It returns a JSON
                value of up to 65,535 bytes, and must neither commit nor roll back.
            *arguments: Its further arguments.
            undo: The compensation, which is called in the same way and exactly once if the workflow is rolled
                back after `work` committed. If it has a keyword-only parameter `result`, it also gets the
                result, or None if that was not recorded. By default there is no compensation.

        Raises:
            Refused: `work` raised it, and its changes were rolled back. Unless the workflow catches it, the
                workflow is rolled back.
            TypeError: `connect` is not a database, or `work` or `undo` does not accept these arguments.
        """
        check_source(connect)
        _check_call(work, (None, *arguments))
        if undo is not None:
            _check_call(undo, (None, *arguments), is_undo=True)

        def call(place: tuple[str, str], work: Callable[..., Any], **named: Json) -> Awaitable[Json]:
            returns = step_result_type(work) if place[1] == "action" else UNKNOWN
            return self._transact(connect, *place, lambda handle: work(handle, *arguments, **named), returns)

        return await self._work("transaction", work, undo, call)

    async def _work(
        self,
        kind: str,
        function: Callable[..., Any],
        undo: Callable[..., Any] | None,
        call: Callable[..., Any],
    ) -> Any:
        """Execute a function as a step. `call` invokes the function or its compensation."""
        branch, returns = self._next(), step_result_type(function)

        def compensate(undo: Callable[..., Any], data: str) -> Any:
            wanted = _with_result(undo, None) and {
                "result": decode_result(data, undo_result_type(undo, returns))
            }
            return call((branch, "compensate"), undo, **wanted)

        making = Making(
            kind,
            name_of(function),
            lambda: call((branch, "action"), function),
            undo and partial(compensate, undo),
            name_of(undo) if undo else "",
            returns=returns,
        )
        return await self._step(making, branch)

    async def _transact(
        self, connect: Source, branch: str, op: str, work: Callable[[Any], Any], returns: Any
    ) -> Any:
        call = self._execution.world.call
        barrier = Barrier(self.id, KIND, branch, op)

        def apply() -> Any:
            return use(connect, lambda database: barrier.call_on(database, work, returns))

        with transaction():
            try:
                return await call(apply)
            except Exception as error:
                if not lacks_table(error):
                    raise
                await call(lambda: create_table(connect))
                return await call(apply)

    async def post(self, url: str, payload: Any = None, *, undo: str = "", returns: Any = Any) -> Any:
        """Call another service with POST as a step, and return its response.

        The call is retried with backoff until it succeeds or is refused, and each attempt times out after
        eight seconds. It has the query parameters of a call from the coordinator, so a participant with a
        barrier applies it exactly once. Any other service can use `gid` and `branch_id` as an idempotency
        key.

        Args:
            url: The URL to call. Its path identifies the step on replay.
            payload: The body. Any JSON value or pydantic model. The default, None, is sent as `{}`.
            undo: The URL of the compensation, which gets the same payload if the workflow is rolled back. By
                default there is none.
            returns: The type to which the response is converted, such as a dataclass. By default, JSON.

        Returns:
            The body of the response as parsed JSON, as text if it is not JSON, or None if it is empty.

        Raises:
            Refused: The service responded with 409. Unless the workflow catches it, the workflow is rolled
                back.
            ValueError: A URL is invalid, or the payload is not JSON.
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
            if op == "compensate" or not reply.text:
                return None
            try:
                return content_of(reply) if returns is Any else from_json(reply.text, returns)
            except InvalidValue as error:
                raise NotStorable(f"the service has done it, but its response is {error}") from None

        making = Making(
            "post",
            urlsplit(url)._replace(query="", fragment="").geturl(),
            lambda: call(url, "action"),
            (lambda result: call(undo, "compensate")) if undo else None,
            undo,
            returns=returns,
        )
        return await self._step(making, branch)

    async def sleep(self, seconds: float) -> None:
        """Sleep durably for `seconds`: the wake-up time is recorded, and survives restarts."""
        world = self._execution.world
        wake_unix_ms = await self._step(Making("sleep", "pause", self._after(seconds)))
        if self._execution.has_more(self._row):
            return  # a later step is recorded, so the sleep is over whatever this clock says
        left_s = max(0, wake_unix_ms - world.unix_ms()) / 1000
        if self._branches.is_closed and left_s <= CLOCKS_S:
            return  # another worker may have woken up and executed the next step, which needs compensation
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
        """Run `functions` concurrently, and return their results as a tuple in the same order.

        Each is an async function that gets its own `Run` as its only argument. They must not share mutable
        state, since they may interleave differently on replay. If one raises, the others execute no further
        step, and the exception is raised here. Raises TypeError if there is no function.
        """
        async with self._side_by_side(functions) as tasks:
            await asyncio.wait(tasks)
        return tuple(task.result() for task in tasks)

    async def as_finished(
        self, *functions: Callable[[Run], Awaitable[Result]]
    ) -> AsyncGenerator[tuple[int, Result], None]:
        """Run `functions` concurrently, and yield `(index, result)` as each finishes.

        This is the durable form of `asyncio.as_completed`: the order is recorded, so it is the same on
        replay. Iterate with `async for`. Each function gets its own `Run` as its only argument, and indexes
        start at 0. If you leave the loop or one raises, the others execute no further step. Raises TypeError
        if there is no function.
        """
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
        """Start a concurrent branch for each function, and wait for all on exit. Raises as `raise_first`."""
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
        except BaseException as error:  # may come from a branch that a sibling's failure cancelled
            raised.append(error)
        finally:
            branches.close()
            try:
                await asyncio.wait(tasks)
            finally:
                for task in tasks:  # in case this task is cancelled while it waits
                    task.cancel()
        raised += filter(None, (task.exception() for task in tasks))
        raise_first(raised)

    async def event(self, name: str, *, timeout_s: float | None = None) -> Json:
        """Wait durably for an event, a signal that `Workflow.send` sends, and return its JSON value.

        The event may be sent before the workflow waits for it. Each name carries one value: waiting for it
        again returns the same.

        Args:
            name: The name of the event.
            timeout_s: How long to wait in seconds, across restarts. The default, None, waits forever.

        Raises:
            TimeoutError: The event did not arrive in time.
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
            raise TimeoutError(f"workflow {self.id} timed out waiting for the event {name}")
        execution.received[name] = told[0]
        execution.tell(name)  # to other branches that wait for it
        return told[0]

    def _after(self, seconds: float) -> Callable[[], Awaitable[Json]]:
        pause_ms = round(1000 * float(seconds))

        async def wake() -> Json:
            return self._execution.world.unix_ms() + pause_ms

        return wake

    async def now(self) -> datetime:
        """Return the current time in UTC. It is recorded, so a replay returns the same time."""
        unix_ms = await self._step(Making("now", "the time", self._after(0)))
        return datetime.fromtimestamp(unix_ms / 1000, UTC)

    async def uuid(self) -> uuid.UUID:
        """Return a random UUID. It is recorded, so a replay returns the same one."""

        async def draw() -> Json:
            return str(uuid.uuid4())

        return uuid.UUID(await self._step(Making("uuid", "a random id", draw)))

    async def listen(self, thread: Future[Result]) -> Result:
        """Internal: wait for the next message from the thread of a blocking workflow function."""
        return await self._execution.listen(thread)

    def _next(self) -> str:
        """Return the id of the next step."""
        self._places += 1
        return f"{self._row}{self._places:02}"

    async def _step(self, making: Making, branch: str = "") -> Json:
        return await self._execution.step(self._row, branch or self._next(), making, self._branches)


class _Logger(logging.LoggerAdapter[logging.Logger]):
    """Prefixes messages with the workflow id, and drops them during replay."""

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
    """Raise TypeError if the function does not accept these arguments. The step would be retried forever."""
    if not callable(function):
        raise TypeError(f"pass f, 3 instead of f(3): expected a function, got {type(function).__name__}")
    with suppress(ValueError):  # some functions written in C have no signature
        named = _with_result(function, None) if is_undo else {}
        inspect.signature(function, follow_wrapped=False).bind(*arguments, **named)


def _with_result(undo: Callable[..., object], result: Json) -> dict[str, Json]:
    """Return the keyword arguments of a compensation: `result`, if it asks for that."""
    parameter = inspect.signature(undo).parameters.get("result")
    is_wanted = parameter is not None and parameter.kind is parameter.KEYWORD_ONLY
    return {"result": result} if is_wanted else {}
