"""One start of a worker: its lease, the workflows that it owns, and the callers that wait for results.

The worker sends a heartbeat about every second, as a long poll. The response has hints: workflows that are
free, or that have changed. The worker acts on a hint by asking the coordinator, which decides.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from ..acks import read_ack
from ..backoff import backoff_s
from ..errors import NeedsAttention, OutcomeUnknown, Rejected, TransactionError, Unavailable
from ..initiator import TIMEOUT_S
from ..values import result_type
from .arguments import are_equal_arguments, decode_arguments, fingerprint
from .branches import Branch
from .children import Caller, current_caller
from .connection import AccessDenied, Answer, Connection, Restored, Transport
from .execution import Execution
from .journal import Ended
from .options import Limits
from .places import Places
from .run import Run
from .signals import Gone, Halted
from .world import World

Value = TypeVar("Value")

HEARTBEAT_INTERVAL_S: Final = 1.0
POLL_DELAY_S: Final = 0.05
"""The delay between two heartbeats, which return as soon as there are hints."""
WATCHED_MAX: Final = 600
"""Workflows in each of the two lists of a heartbeat. With more, they take turns."""
STABLE_S_MAX: Final = 5.0
"""A worker takes suspects only once it has been up for this long, or for its heartbeat timeout. If workers
die sooner even without them, something else kills them."""
PROBATION_S_MAX: Final = 60.0
"""How long other suspects wait for one whose step is still running."""
END_S_MAX: Final = 3.0
"""The grace period for running steps when the worker shuts down."""
CANCEL_S_MAX: Final = 1.0
"""The grace period for cancelled tasks after that."""

logger = logging.getLogger("quorumlog.workflows")


class Settings(NamedTuple):
    """What all starts of a worker have in common."""

    service: str
    functions: Mapping[str, Callable[..., Awaitable[Any]]]
    patience_s: float
    attempts_max: int
    home: object
    """Identifies the cluster."""
    running_max: float = float("inf")


class Call(NamedTuple):
    """A request to start a workflow."""

    gid: str
    function: Callable[..., Awaitable[Any]]
    arguments: str
    limits: Limits


class Worker:
    """Runs workflows from `open` until `close`."""

    execution_class = Execution

    def __init__(self, settings: Settings, transport: Transport, world: World, context: Context) -> None:
        """Every workflow runs with a copy of `context`, since a replay would not have its caller's."""
        self.connection = Connection(transport, settings.service)
        self.world = world
        self.executions: dict[str, Execution] = {}
        self._settings = settings
        self._context = context
        self._places = Places(settings.running_max)
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._executing: dict[str, asyncio.Task[None]] = {}
        self._claiming: set[str] = set()
        self._waiters: dict[str, dict[asyncio.Future[Ended | None], None]] = {}
        self._suspects: list[str] = []
        self._on_probation = ""
        self._stable_at = asyncio.get_running_loop().time() + min(settings.patience_s, STABLE_S_MAX)
        self._is_leaving = self._is_closed = False
        self._outdated: list[str] = []

    # --- the life cycle -------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Take a lease, without which the worker would lose its workflows. Raises TransactionError."""
        self._hear(await self._heartbeat(0, []))
        self._spawn(self._send_heartbeats())

    async def close(self) -> None:
        """Give running steps a grace period, and leave the unfinished workflows to other workers."""
        self._is_leaving = True
        for execution in self.executions.values():
            execution.leave()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(END_S_MAX):
                    while any(execution.is_busy for execution in self.executions.values()):  # noqa: ASYNC110
                        await asyncio.sleep(POLL_DELAY_S)
        finally:  # also if a second Ctrl-C cancels this
            await self._leave()

    async def _leave(self) -> None:
        self._is_closed = True
        steps = [each.task for execution in self.executions.values() for each in execution.running.values()]
        for execution in [*self.executions.values()]:
            execution.abandon()
        for task in self._tasks:
            task.cancel()
        for gid in [*self._waiters]:
            self._wake(gid, None)
        self.connection.close()
        if ending := [*self._tasks, *steps]:
            _, left = await asyncio.wait(ending, timeout=CANCEL_S_MAX)
            if left:  # a function in a thread may never end
                logger.warning("%d steps are abandoned at shutdown, and will be retried", len(left))
            for task in left:
                task.cancel()  # a second cancellation abandons the thread
        with suppress(TransactionError, TimeoutError):  # the lease would also expire
            async with asyncio.timeout(CANCEL_S_MAX):
                await self.connection.request("leave", {})

    def _spawn(self, coroutine: Coroutine[Any, Any, Value]) -> asyncio.Task[Value]:
        return self._track(asyncio.create_task(coroutine, context=self._context.copy()))

    def _track(self, task: asyncio.Task[Value]) -> asyncio.Task[Value]:
        """Have a task cancelled when the worker shuts down."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    # --- heartbeats -----------------------------------------------------------------------------------------

    async def _send_heartbeats(self) -> None:
        loop = asyncio.get_running_loop()
        interval_s = min(HEARTBEAT_INTERVAL_S, self._settings.patience_s / 4)
        check_at, last_problem, accepted_s = 0.0, "", loop.time()
        while True:
            own = []
            if loop.time() >= check_at:  # an operator may have stopped a workflow that waits or hangs
                check_at = loop.time() + HEARTBEAT_INTERVAL_S
                old_s = loop.time() - HEARTBEAT_INTERVAL_S
                own = [gid for gid in _take_turns(self.executions) if self.executions[gid].began_s < old_s]
            try:
                self._hear(await self._heartbeat(interval_s, own))
                last_problem, accepted_s = "", loop.time()
            except Restored:
                logger.warning("the cluster was restored from a backup, so this worker replays its workflows")
                for execution in [*self.executions.values()]:
                    execution.abandon()
            except AccessDenied as error:
                if last_problem != (last_problem := str(error)):
                    logger.error("the coordinator refuses the token of this worker: %s", error)
                if loop.time() - accepted_s > self._settings.patience_s:  # the lease has expired
                    self._fail_waiters(error)
                await asyncio.sleep(interval_s)
            except TransactionError as error:
                if last_problem != (last_problem := str(error)):
                    logger.warning("the heartbeat to the coordinator failed: %s", error)
                await asyncio.sleep(interval_s / 4)
            except Exception:
                logger.exception("unexpected error in the heartbeat loop")
                await asyncio.sleep(interval_s)
            await asyncio.sleep(POLL_DELAY_S)

    def _fail_waiters(self, error: AccessDenied) -> None:
        """Their workflows are stored, and go on in another worker, or here once the token is accepted."""
        for gid in [*self._waiters]:
            self._wake(gid, OutcomeUnknown(gid, f"the coordinator refuses the token of this worker: {error}"))

    async def _heartbeat(self, wait_s: float, own: list[str]) -> Answer:
        awaited = [gid for gid in _take_turns(self._waiters) if gid not in self.executions]
        has_more = len(self._waiters) > WATCHED_MAX and len(self._waiters) > len(self.executions)
        body = {
            "patience_ms": round(self._settings.patience_s * 1000),
            "wait_ms": 0 if has_more else round(wait_s * 1000),
            "own": own,
            "awaited": awaited,
        }
        return await self.connection.heartbeat(body)

    def _hear(self, news: Answer) -> None:
        if news["outdated"] and news["outdated"] != self._outdated:
            logger.warning(
                "this worker begins no workflow until %s are upgraded", ", ".join(news["outdated"])
            )
        self._outdated = news["outdated"]
        for gid in news["ended"]:
            if gid not in self.executions:
                self._wake(gid, None)
        for gid in news["changed"]:
            execution = self.executions.get(gid)
            if execution is None or execution.journal.is_closed:
                self._claim(gid)
            else:
                execution.journal.refresh()
        for gid in news["free"]:
            self._claim(gid)
        if asyncio.get_running_loop().time() >= self._stable_at:
            self._suspects = news["suspects"][::-1]
            self._try_a_suspect()

    # --- claims ---------------------------------------------------------------------------------------------

    def _claim(self, gid: str, *, is_suspect: bool = False) -> None:
        """Ask for a workflow. If the answer is lost, a later hint names the workflow again."""

        async def claim() -> None:
            try:
                with suppress(TransactionError):
                    self._accept(
                        gid, await self.connection.command(gid, {"do": "claim", "suspect": is_suspect})
                    )
            finally:
                self._claiming.remove(gid)
                if gid not in self.executions:
                    self._end_probation(gid)

        if gid not in self._claiming and not self._is_leaving:
            self._claiming.add(gid)
            self._spawn(claim())

    def _try_a_suspect(self) -> None:
        """Run suspects one at a time, so that the one that kills its workers takes no other suspect along."""
        while self._suspects and not self._on_probation:
            gid = self._suspects.pop()
            if gid not in self._claiming and gid not in self.executions:
                self._on_probation = gid
                self._claim(gid, is_suspect=True)

    def _end_probation(self, gid: str) -> None:
        if self._on_probation == gid:
            self._on_probation = ""
            self._try_a_suspect()

    def _accept(self, gid: str, answer: Answer) -> None:
        """Run a workflow if the answer is a claim that this worker does not use yet."""
        earlier = self.executions.get(gid)
        if answer["is"] != "claimed" or self._is_closed:
            return
        if earlier is not None:
            if earlier.claimed["claim"] == answer["claim"] and not earlier.journal.is_closed:
                return
            earlier.abandon()
        execution = self.execution_class(
            gid, answer, self.connection, self.world, self._settings.attempts_max
        )
        execution.home = self._settings.home
        if self._is_leaving:
            execution.leave()
        if self._on_probation == gid:
            execution.health.on_healthy = partial(self._end_probation, gid)
            asyncio.get_running_loop().call_later(
                PROBATION_S_MAX if answer["expiries"] else 0, self._end_probation, gid
            )
        self.executions[gid] = execution
        self._executing[gid] = self._spawn(self._execute(execution, self._executing.get(gid)))

    async def _execute(self, execution: Execution, earlier: asyncio.Task[None] | None) -> None:
        gid = execution.gid
        outcome: Ended | Exception | None = None
        try:
            await execution.open()
            if earlier is not None:  # its steps in threads end first
                await asyncio.wait([earlier])
            async with self._places.one(gid):
                outcome = await self._run(execution)
        except Gone:
            if steps := [each.task for each in execution.running.values()]:
                await asyncio.wait(steps)
        except Exception as error:
            outcome = error
        finally:
            execution.abandon()
            for attempts in execution.running.values():  # one in a thread outlives its execution
                self._track(attempts.task)
            if self.executions.get(gid) is execution:
                del self.executions[gid], self._executing[gid]
                self._wake(gid, outcome)
                self._end_probation(gid)
        if (
            outcome is None and gid not in self.executions
        ):  # after a restore, it may still count as this worker's
            self._claim(gid)

    def _run(self, execution: Execution) -> Awaitable[Ended]:
        claimed = execution.claimed
        function = execution.function = self._settings.functions.get(claimed["function"])

        async def call() -> Any:
            if function is None:
                execution.fail(Halted(f"this worker has no workflow called {claimed['function']}"))
            try:
                args, kwargs = decode_arguments(function, claimed["arguments"])
            except (TypeError, ValueError) as error:
                execution.fail(Halted(f"an argument that it was started with is {error}"))
            branch = Branch(execution, execution.replay.root)
            return await branch.run(lambda: function(Run(branch), *args, **kwargs))

        return execution.run(call, result_type(function or call), partial(self._cancel_child, execution.gid))

    # --- starting and awaiting workflows --------------------------------------------------------------------

    async def result(self, call: Call) -> Ended:
        """Start a workflow unless it exists, and return its outcome. Raises TransactionError."""
        caller, parent = current_caller(), ""
        if isinstance(caller, Branch):
            caller.note_child(call.gid)
        with self._places.lent(call.gid):
            if caller is not None and not caller.is_undo and caller.execution.home == self._settings.home:
                parent = caller.execution.gid
                await caller.execution.record_child(call.gid)
            if isinstance(caller, Branch):
                return await self._result_for_function(call, parent, caller)
            while True:
                if ended := await self._outcome(call.gid, await self.start(call, parent), caller):
                    return ended

    async def _result_for_function(self, call: Call, parent: str, caller: Branch) -> Ended:
        """Wait through outages and halts of a child. A function must not see them: its replay would not."""
        flag, retries = partial(caller.execution.health.flag, f"child {call.gid}"), 0
        try:
            while True:
                try:
                    answer = await self.start(call, parent)
                    if not answer.get("trouble"):
                        flag("")
                    if ended := await self._outcome(call.gid, answer, caller):
                        return ended
                except Exception as error:
                    is_final = isinstance(error, Rejected) and not isinstance(error, AccessDenied)
                    if is_final or self._is_closed:
                        raise
                    if isinstance(error, NeedsAttention):
                        flag(f"it waits for a child that has halted: {error}")
                    await caller.wait_for_child(asyncio.sleep(backoff_s(retries, first_s=0.25, max_s=5)))
                    retries += 1
        finally:
            if not caller.execution.is_over:
                flag("")

    async def _outcome(self, gid: str, answer: Answer, caller: Caller | None) -> Ended | None:
        """Return the outcome that follows from the answer to a start. None means: ask again."""
        if answer["is"] == "ended":
            return Ended.of(answer)
        if caller is None:
            read_ack(answer.get("ack"), gid)
        if answer.get("trouble"):
            raise NeedsAttention(gid, answer["trouble"])
        return await (caller.wait_for_child(self._wait(gid)) if caller else self._wait(gid))

    async def start(self, call: Call, parent: str = "") -> Answer:
        """Start a workflow unless it exists, even if the caller is cancelled. Raises TransactionError."""
        self._check_open()
        command = {
            "do": "start",
            "function": call.function.__name__,
            "arguments": call.arguments,
            "fingerprint": fingerprint(call.function, call.arguments),
            "parent": parent,
            **call.limits._asdict(),
        }
        first: asyncio.Future[Answer | TransactionError | None] = asyncio.get_running_loop().create_future()
        self._spawn(self._start(call.gid, command, first)).add_done_callback(lambda _: _settle(first, None))
        answer = await first
        self._check_open()
        assert answer is not None
        if isinstance(answer, TransactionError):
            raise answer
        if answer["is"] != "taken":
            return answer
        if not are_equal_arguments(call.function, answer["arguments"], call.arguments):
            raise Rejected(
                call.gid, f"409: there is another transaction with the id {call.gid}: other arguments"
            )
        return await self.start(call._replace(arguments=answer["arguments"]), parent)

    async def _start(
        self, gid: str, command: Answer, first: asyncio.Future[Answer | TransactionError | None]
    ) -> None:
        """Send a start, and retry for as long as its outcome is unknown: this worker may own the workflow."""
        loop = asyncio.get_running_loop()
        deadline, retries, may_be_stored = loop.time() + TIMEOUT_S, 0, False
        while True:
            try:
                answer = await self.connection.command(gid, command)
                if answer["is"] != "error":
                    self._accept(gid, answer)
                    return _settle(first, answer)
                if not answer["retry"]:
                    return _settle(first, Rejected(gid, f"{answer['status']}: {answer['error']}"))
                if loop.time() >= deadline:  # the coordinator is full
                    return _settle(first, Unavailable(gid, answer["error"]))
            except TransactionError as error:
                _settle(first, error)
                may_be_stored |= isinstance(error, OutcomeUnknown)
                if not may_be_stored:
                    return None
            await asyncio.sleep(backoff_s(retries, first_s=0.05, max_s=2))
            retries += 1

    async def _cancel_child(self, parent: str, gid: str) -> None:
        """Roll back a child workflow, and wait until it has ended."""
        retries = 0
        while True:
            with suppress(Exception):  # the coordinator is down, or the child has halted and needs attention
                answer = await self.connection.command(gid, {"do": "cancel_child", "parent": parent})
                if answer["is"] == "over" or answer.get("status") == 400:  # no workflow can have this id
                    return
                self.refresh(gid)
                with self._places.lent(gid):
                    if await self._wait(gid):
                        return
            await asyncio.sleep(backoff_s(retries, first_s=0.01, max_s=5))
            retries += 1

    def refresh(self, gid: str) -> None:
        """Fetch the new entries of a workflow if it runs here, without waiting for a hint."""
        if gid in self.executions:
            self.executions[gid].journal.refresh()

    async def _wait(self, gid: str) -> Ended | None:
        """Return the outcome of a workflow that ends here, or raise what halts it. None means: ask again."""
        self._check_open()
        waiter: asyncio.Future[Ended | None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(gid, {})
        waiters[waiter] = None
        try:
            return await waiter
        finally:
            del waiters[waiter]
            if not waiters and self._waiters.get(gid) is waiters:
                del self._waiters[gid]

    def _wake(self, gid: str, outcome: Ended | Exception | None) -> None:
        for waiter in self._waiters.pop(gid, ()):
            if isinstance(outcome, Exception) and not waiter.done():
                waiter.set_exception(outcome)
            else:
                _settle(waiter, outcome)

    def _check_open(self) -> None:
        if self._is_closed:
            raise not_running(self._settings.service)


def not_running(service: str) -> RuntimeError:
    return RuntimeError(f"the workflows of {service} do not run: use them inside their `with` block")


def _settle(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _take_turns(items: dict[str, Any]) -> Iterable[str]:
    """Return the first keys, and move them to the end."""
    first = [*islice(items, WATCHED_MAX)]
    if len(items) > WATCHED_MAX:
        for key in first:
            items[key] = items.pop(key)
    return first
