"""One run of a worker: its lease and the workflows that it owns.

The worker sends a heartbeat about once a second, as a long poll. The response contains *hints*: the ids of
workflows that have no owner or have new entries. Hints are only advisory, and a claim may still be denied.
"""

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from ..._protocol.backoff import backoff_s
from ..._protocol.entries import FORMAT
from ..._protocol.release import RELEASE
from ..._protocol.trace_context import read_trace
from ...errors import Rejected, TransactionError
from ...outages import Routes
from ...throttle import Throttle
from ...tracing import resume_trace
from ...values import result_type
from ..calls.service_client import ServiceClient, rotate_batch
from ..execution.execution import Execution
from ..execution.retry_queues import RetryQueue
from ..execution.rollback import CancelChild
from ..execution.state import Environment
from ..journal.connection import AccessDenied, Answer, Cluster, Restored, Transport
from ..options import Definition
from ..replay.outcomes import Ended
from ..run import Run
from ..serialization.arguments import decode_arguments
from ..signals import Cancelled, Gone, Halted
from ..steps.branches import Branch
from .suspension import Suspender

HEARTBEAT_INTERVAL_S: Final = 1.0
POLL_DELAY_S: Final = 0.05
"""The delay between heartbeats, which return as soon as there are hints. Skipped if a claim was granted."""
STABLE_S_MAX: Final = 5.0
"""A *suspect* is a workflow whose last few workers died. A worker claims suspects only once it has been up
for this long, or for its heartbeat timeout if shorter, so that a crash at startup is not blamed on them."""
PROBATION_S_MAX: Final = 60.0
"""Suspects run one at a time. After this long, the next one starts even if a step is still running."""
GRACE_S: Final = 3.0
RUNNING_MAX: Final = 1_000
BACKLOG_MAX: Final = 256
CLAIMS_MIN: Final = 16
"""Once `BACKLOG_MAX` workflows are waiting for the coordinator or for suspension, a heartbeat requests only
`CLAIMS_MIN` more. Further workflows would not run any sooner, and each takes about 25 KB."""
SUSPEND_AFTER_S: Final = 10.0
CANCEL_S_MAX: Final = 1.0
"""How long cancelled steps have to finish after a shutdown's grace period."""
THREADS_FULL_S: Final = 10.0
"""A workflow needs attention after this long at the head of the queue while all threads are only waiting."""

_THREADS_FULL_MESSAGE: Final = (
    "it cannot start: all of its worker's threads are held by waiting workflows that cannot be suspended,"
    " including {number} running {function}. Set suspend=True on that function if it is safe to restart, or"
    " move the wait out of its `try` or `with`. The worker logs the reasons at DEBUG level"
)

logger = logging.getLogger("quorumlog.workflows")


class Settings(NamedTuple):
    """The settings shared by all runs of a worker."""

    service: str
    functions: Mapping[str, Definition]
    patience_s: float
    attempts_max: int
    cluster: Cluster
    grace_s: float = GRACE_S
    running_max: int = RUNNING_MAX
    suspend_after_s: float = SUSPEND_AFTER_S
    threads_max: float = inf
    """The limit on concurrently started workflows, if each needs a thread."""
    hide_values: Mapping[str, bool] = {}
    """The `hide_values` option by function name. The key "" holds the default."""


class Worker(ServiceClient):
    """Runs workflows from `open` until `close`."""

    execution_class = Execution

    def __init__(
        self, settings: Settings, transport: Transport, environment: Environment, context: Context
    ) -> None:
        """Create a worker. Workflows run in a copy of `context`, since a replay has no caller's context."""
        super().__init__(settings.service, transport, settings.cluster, context, settings.threads_max)
        self.environment = environment
        self.executions: dict[str, Execution] = {}
        self._settings = settings
        self._suspender = Suspender(settings.suspend_after_s)
        self._retry_queues = Routes(RetryQueue, asyncio.get_running_loop().time)
        self._tracebacks = Throttle()
        self._executing: dict[str, asyncio.Task[None]] = {}
        self._overdue: WeakValueDictionary[str, Execution] = WeakValueDictionary()
        """Finished executions that are kept in memory by their timed-out attempts."""
        self._claiming: set[str] = set()
        self._suspects: list[str] = []
        self._on_probation = ""
        self._stable_at = asyncio.get_running_loop().time() + min(settings.patience_s, STABLE_S_MAX)
        self._is_stopping = False
        self._next_in_queue = "", 0.0
        """The workflow that gets the next thread, and when it reached the head of the queue."""

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Acquire a lease, without which the worker would lose its workflows. Raises TransactionError."""
        self._apply_hints(await self._heartbeat(0, []))
        self._spawn(self._send_heartbeats())

    async def close(self) -> None:
        """Give running steps a grace period, and leave the unfinished workflows to other workers."""
        self._is_stopping = True
        for execution in self.executions.values():
            execution.leave()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._settings.grace_s):
                    while any(execution.is_busy for execution in self.executions.values()):  # noqa: ASYNC110
                        await asyncio.sleep(POLL_DELAY_S)
        finally:  # even if a second Ctrl-C cancels this
            await self._leave()

    async def _leave(self) -> None:
        self.is_closed = True
        steps = [task for execution in self.executions.values() for task in execution.steps]
        for execution in [*self.executions.values()]:
            execution.abandon()
        await super().close()
        self._suspender.close()
        if tasks := [*self._tasks, *steps]:
            _, pending = await asyncio.wait(tasks, timeout=CANCEL_S_MAX)
            if pending:  # a function in a thread may never end
                logger.warning("%d steps were abandoned at shutdown and will be retried", len(pending))
            for task in pending:
                task.cancel()  # a second cancellation abandons the thread
        with suppress(TransactionError, TimeoutError):  # otherwise the lease simply expires
            async with asyncio.timeout(CANCEL_S_MAX):
                await self.connection.request("leave", {})

    # --- heartbeats -----------------------------------------------------------------------------------------

    async def _send_heartbeats(self) -> None:
        loop = asyncio.get_running_loop()
        interval_s = min(HEARTBEAT_INTERVAL_S, self._settings.patience_s / 4)
        check_at, last_problem, accepted_s = 0.0, "", loop.time()
        while True:
            owned, claims = [], []
            if loop.time() >= check_at:  # an operator may have stopped a workflow that waits or hangs
                check_at = loop.time() + HEARTBEAT_INTERVAL_S
                old_s = loop.time() - HEARTBEAT_INTERVAL_S
                owned = [gid for gid in rotate_batch(self.executions) if self.executions[gid].began_s < old_s]
                self._flag_if_full(loop.time())
            try:
                claims = self._apply_hints(await self._heartbeat(interval_s, owned))
                last_problem, accepted_s = "", loop.time()
            except Restored:
                logger.warning("the cluster was restored from a backup, so this worker replays its workflows")
                for execution in [*self.executions.values()]:
                    execution.abandon()
            except Rejected as error:  # the token or release was rejected: an operator must act
                refused = "this worker's token" if isinstance(error, AccessDenied) else "this worker"
                if last_problem != (last_problem := f"the coordinator rejected {refused}: {error}"):
                    logger.error("%s", last_problem)
                if loop.time() - accepted_s > self._settings.patience_s:  # the lease has expired
                    self._results.fail(last_problem)
                await asyncio.sleep(interval_s)
            except TransactionError as error:
                if last_problem != (last_problem := str(error)):
                    logger.warning("the heartbeat to the coordinator failed: %s", error)
                await asyncio.sleep(interval_s / 4)
            except Exception:
                logger.exception("unexpected error in the heartbeat loop")
                await asyncio.sleep(interval_s)
            if not await _any_granted(claims, interval_s / 4):
                await asyncio.sleep(POLL_DELAY_S)

    async def _heartbeat(self, wait_s: float, owned: list[str]) -> Answer:
        """Renew the lease, and announce the host, the functions and the free capacity."""
        settings, capacity = self._settings, 0 if self._is_stopping else self._capacity()
        if not capacity:  # capacity may free up soon
            wait_s = min(wait_s, POLL_DELAY_S)
        body = {
            "patience_ms": round(settings.patience_s * 1000),
            "wait_ms": round(wait_s * 1000),
            "own": owned,
            "functions": {name: definition.limits for name, definition in settings.functions.items()},
            "capacity": capacity,
            "release": RELEASE,
            "format": FORMAT,
            "host": socket.gethostname(),
        }
        if settings.hide_values:
            body["hide_values"] = settings.hide_values
        hints = await self.connection.heartbeat(body)
        ended = {gid for gid in owned if gid not in self.executions}  # their hints are stale
        return {**hints, "changed": [gid for gid in hints["changed"] if gid not in ended]}

    def _capacity(self) -> int:
        spare = self._settings.running_max - self._suspender.working - len(self._claiming)
        backlog = self.connection.backlog + self._suspender.excess
        return int(max(0, min(spare, max(BACKLOG_MAX - backlog, CLAIMS_MIN))))

    def _flag_if_full(self, now_s: float) -> None:
        """Flag the next queued workflow if waiting workflows hold all the threads."""
        gid = self._slots.next_in_queue
        if gid != self._next_in_queue[0]:
            self._next_in_queue = gid, now_s
        elif gid in self.executions and now_s >= self._next_in_queue[1] + THREADS_FULL_S:
            holders = [
                execution for execution in self.executions.values() if execution.definition is not None
            ]
            if holders and all(holder.is_waiting for holder in holders):
                counts = Counter(holder.claimed["function"] for holder in holders)
                [(function, number)] = counts.most_common(1)
                attention = _THREADS_FULL_MESSAGE.format(number=number, function=function)
                logger.error("workflow %s needs attention: %s", gid, attention)
                self.executions[gid].health.flag("full", attention)
                self._next_in_queue = gid, inf

    def _apply_hints(self, hints: Answer) -> list[asyncio.Task[bool]]:
        """Act on hints, and return the new claims of free workflows."""
        for gid in hints["changed"]:
            execution = self.executions.get(gid)
            if execution is None or execution.journal.is_closed:
                self._claim(gid)
            else:
                execution.journal.refresh()
        claims = [claim for gid in hints["free"] if (claim := self._claim(gid))]
        if asyncio.get_running_loop().time() >= self._stable_at:
            self._suspects = hints["suspects"][::-1]
            self._claim_next_suspect()
        return claims

    # --- claims ---------------------------------------------------------------------------------------------

    def _claim(self, gid: str, *, is_suspect: bool = False) -> asyncio.Task[bool] | None:
        """Claim a workflow, unless a claim is in progress. The task returns whether it was granted.

        If the response is lost, a later hint names the workflow again.
        """

        async def claim() -> bool:
            try:
                with suppress(TransactionError):
                    self._accept(
                        gid, await self.connection.command(gid, {"do": "claim", "suspect": is_suspect})
                    )
            finally:
                self._claiming.remove(gid)
                if gid not in self.executions:
                    self._end_probation(gid)
            return gid in self.executions

        if gid in self._claiming or self._is_stopping:
            return None
        self._claiming.add(gid)
        return self._spawn(claim())

    def _claim_next_suspect(self) -> None:
        """Claim the next suspect. Only one runs at a time, so that a crash can be attributed to it."""
        while self._suspects and not self._on_probation:
            gid = self._suspects.pop()
            if gid not in self._claiming and gid not in self.executions:
                self._on_probation = gid
                self._claim(gid, is_suspect=True)

    def _end_probation(self, gid: str) -> None:
        if self._on_probation == gid:
            self._on_probation = ""
            self._claim_next_suspect()

    def _accept(self, gid: str, answer: Answer) -> None:
        """Run a workflow if the response is a claim that this worker is not using yet."""
        earlier = self.executions.get(gid)
        if answer["is"] != "claimed" or self.is_closed:
            return
        if earlier is not None:
            if earlier.claimed["claim"] == answer["claim"] and not earlier.journal.is_closed:
                return
            earlier.abandon()
        execution = self.execution_class(
            gid, answer, self.connection, self.environment, self._settings.attempts_max
        )
        execution.cluster, execution.on_progress = self.cluster, self._suspender.note_progress
        execution.retry_queues, execution.tracebacks = self._retry_queues, self._tracebacks
        self._suspender.note_progress(execution)
        if self._is_stopping:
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
        resume_trace(read_trace(execution.claimed))
        try:
            await execution.open()
            if earlier is not None:  # let its steps in threads finish first
                await asyncio.wait([earlier])
            self._inherit_overdue(execution)
            async with self._slots.hold(gid):
                execution.health.flag("full", "")
                outcome = await run_workflow(execution, self._settings, partial(self._cancel_child, gid))
        except Gone:
            if steps := [step.task for step in execution.running.values()]:
                await asyncio.wait(steps)
        except Exception as error:
            outcome = error
        finally:
            execution.abandon()
            self._suspender.forget(execution)
            for task in execution.steps:  # a step in a thread outlives its execution
                self._track(task)
            if execution.overdue:
                self._overdue[gid] = execution
            if self.executions.get(gid) is execution:
                del self.executions[gid], self._executing[gid]
                self._results.wake(gid, outcome)
                self._end_probation(gid)
        if outcome is None and not (execution.is_suspending or gid in self.executions):
            # It continued as new, or a restored cluster still lists this worker as its owner.
            self._claim(gid)

    def _inherit_overdue(self, execution: Execution) -> None:
        """Take over the attempts that timed out here under an earlier claim. A rollback waits for them."""
        earlier = self._overdue.get(execution.gid)
        if earlier is not None and earlier.claimed.get("generation") == execution.claimed.get("generation"):
            for attempt, name in earlier.overdue.items():
                execution.track_overdue(attempt, name)

    # --- children -------------------------------------------------------------------------------------------

    async def _cancel_child(self, parent: str, gid: str) -> Ended:
        """Roll back a child workflow, and wait for it to end. Its result is omitted."""
        retries, last_problem = 0, ""
        while True:
            try:
                answer = await self.connection.command(gid, {"do": "cancel_child", "parent": parent})
                if answer["is"] == "over" or answer.get("status") == 400:  # no workflow can have this id
                    outcome = Ended(bool(answer.get("succeeded")), "", bool(answer.get("stopped")))
                    return outcome._replace(
                        is_rolled_back=bool(answer.get("rolled_back")),
                        may_be_committed=answer.get("may_be_committed"),
                        is_missing=bool(answer.get("missing")),
                    )
                self.refresh(gid)
                with self._slots.lend(gid):
                    if ended := await self.wait(gid):
                        return ended
            except Exception as error:  # the coordinator is down, or the child has halted and needs attention
                if last_problem != (last_problem := str(error)):
                    logger.warning("rollback of workflow %s is waiting for child %s: %s", parent, gid, error)
            await asyncio.sleep(backoff_s(retries, first_s=0.01, max_s=5))
            retries += 1

    def refresh(self, gid: str) -> None:
        if gid in self.executions:
            self.executions[gid].journal.refresh()

    def _runs_here(self, gid: str) -> bool:
        return gid in self.executions


def run_workflow(execution: Execution, settings: Settings, cancel_child: CancelChild) -> Awaitable[Ended]:
    """Run the function of an execution whose journal is open. Raises like `Execution.run`."""
    claimed = execution.claimed
    definition = execution.definition = settings.functions.get(claimed["function"])
    function = execution.function = definition.function if definition else None
    execution.service = settings.service
    execution.may_suspend = definition is not None and definition.may_suspend is not False
    execution.hides_values = settings.hide_values.get(claimed["function"], False)

    async def call() -> Any:
        if function is None:
            execution.fail(Halted(f"this worker has no workflow called {claimed['function']}"))
        try:
            args, kwargs = decode_arguments(function, claimed["arguments"])
        except (TypeError, ValueError) as error:
            if execution.replay.has_rollback and execution.replay.is_fresh:  # nothing to compensate
                raise Cancelled from None
            execution.fail(execution.invalid_value_error("an argument that it was started with", error))
        execution.arguments = (*args, *kwargs.values())
        branch = Branch(execution, execution.replay.root, _step_id_prefix(claimed.get("generation", 0)))
        return await branch.run(lambda: function(Run(branch), *args, **kwargs))

    return execution.run(call, result_type(function or call), cancel_child)


async def _any_granted(claims: Sequence[asyncio.Task[bool]], timeout_s: float) -> bool:
    """Return whether any claim is granted. A heartbeat sent before they return would get the same hints."""
    done, _ = await asyncio.wait(claims, timeout=timeout_s) if claims else ((), ())
    return any(not claim.cancelled() and claim.result() for claim in done)


def _step_id_prefix(generation: int) -> str:
    """Return the step id prefix, which lets barriers distinguish the runs of `continue_as_new`."""
    return f"g{generation}-" if generation else ""
