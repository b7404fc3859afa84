"""Requests that any process can make to a service's workflows: start, await, signal and cancel.

`WorkflowClient` uses `ServiceClient` as is. `Worker` extends it to run the workflows that it starts.

`Results` uses long polls to wait for workflows that run elsewhere. A poll covers only the workflows that were
awaited when it was sent, so a newly awaited workflow must wait for the next poll. To keep that delay short,
workflows are polled with a short timeout at first and with a long timeout later. The early polls also return
outcomes, which saves a request. Later the caller repeats its request, since after a restore the id may belong
to another workflow.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final, Literal, NamedTuple, get_args

from ..._protocol.backoff import backoff_s
from ..._protocol.limits import LISTED_MAX
from ..._protocol.starts import WITH_FINGERPRINT
from ..._protocol.trace_context import trace_fields
from ...acks import Ack, read_ack
from ...databases import InvalidUsage
from ...errors import (
    NeedsAttention,
    OutcomeUnknown,
    Rejected,
    RolledBack,
    Stopped,
    TransactionError,
    Unavailable,
)
from ...initiator import TIMEOUT_S, urls_of
from ...tracing import current_trace
from ...values import from_stored
from ..execution.state import current_caller
from ..introspection.tasks import start_task
from ..journal.connection import AccessDenied, Answer, Cluster, Connection, Transport, rejection
from ..replay.outcomes import Ended
from ..runtime.slots import Slots
from ..serialization.arguments import are_equal_arguments, untyped
from ..steps.branches import Branch
from .child_calls import ChildCall
from .requests import Call, check_gid, event_fields, message_fields

Status = Literal["running", "needs attention", "succeeded", "rolled back", "stopped"]
"""A workflow's status. "running" includes being queued, waiting and being compensated. "needs attention"
means that the workflow is halted, has a step that keeps failing, or would wait forever."""

WATCHED_MAX: Final = 1_000
"""The maximum number of workflows per poll. Any more are polled in rotation."""
RECENT_S: Final = 2.0
RECENT_POLL_S: Final = 0.05
POLL_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.002
"""The delay between polls. A poll returns as soon as a workflow ends."""

Outcome = Ended | Exception | None
"""A workflow's outcome in this process, or the error that halted it. None means "query the coordinator"."""


class ListedWorkflow(NamedTuple):
    id: str
    function: str
    status: Status
    tags: list[str]


class WorkflowPage(NamedTuple):
    """A page of workflows, newest first. `cursor` leads to the next page, and is "" on the last."""

    workflows: list[ListedWorkflow]
    cursor: str


class ServiceClient:
    """Sends requests concerning one service's workflows. Its public methods raise TransactionError."""

    def __init__(
        self, service: str, transport: Transport, cluster: Cluster, context: Context, slots: float = inf
    ) -> None:
        """Create a client whose tasks all run in a copy of `context`."""
        self.connection = Connection(transport, service)
        self.service = service
        self.cluster = cluster
        self._context = context
        self._slots = Slots(slots)
        self._results = Results(self.connection, self._spawn, self._runs_here)
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self.is_closed = False

    async def close(self) -> None:
        """Cancel all pending requests, which raise RuntimeError in their callers."""
        self.is_closed = True
        for task in self._tasks:
            task.cancel()
        self._results.close()
        self.connection.close()

    # --- hooks that a worker overrides ----------------------------------------------------------------------

    def _runs_here(self, gid: str) -> bool:
        return False

    def _accept(self, gid: str, answer: Answer) -> None:
        """Run a workflow if the response to its start assigns it to this worker."""

    def refresh(self, gid: str) -> None:
        """Fetch the new entries of a workflow if it runs here, without waiting for a hint."""

    # --- starting and awaiting workflows --------------------------------------------------------------------

    async def start(self, call: Call) -> Ack:
        """Start a workflow unless it exists, even if the caller is cancelled."""
        if child := self._child_call(call.gid):
            await child.start(call)
            return Ack()
        return read_ack((await self.request_start(call)).get("ack"), call.gid)

    async def run(self, call: Call, returns: Any) -> Any:
        """Start a workflow unless it exists, and return its result."""
        return _decode_result(
            call.gid, await self.outcome(call), returns, is_own=call.function is not untyped
        )

    async def result(self, gid: str, returns: Any, *, is_own: bool = False) -> Any:
        """Return a workflow's result. `is_own` says that `returns` is the annotation of its function."""
        with self._slots.lend(gid):
            if child := self._child_call(gid):
                ended = await child.result()
            else:
                ended = await self._wait_for_outcome(gid, partial(self.send_read, gid, {"do": "result"}))
        return _decode_result(gid, ended, returns, is_own=is_own)

    async def outcome(self, call: Call) -> Ended:
        """Start a workflow unless it exists, and wait for it to finish."""
        with self._slots.lend(call.gid):
            if child := self._child_call(call.gid):
                return await child.run(call)
            return await self._wait_for_outcome(call.gid, partial(self.request_start, call))

    async def _wait_for_outcome(self, gid: str, send_request: Callable[[], Awaitable[Answer]]) -> Ended:
        answer = await send_request()
        while answer["is"] != "ended":
            read_ack(answer.get("ack"), gid)
            if answer.get("trouble"):
                raise NeedsAttention(gid, answer["trouble"])
            if ended := await self.wait(gid):
                return ended
            try:
                answer = await send_request()
            except AccessDenied as error:  # re-raising would wrongly tell the caller that nothing was started
                raise OutcomeUnknown(gid, f"it is still running, but the wait was refused: {error}") from None
        return Ended.of(answer)

    def _child_call(self, gid: str) -> ChildCall | None:
        """Return a `ChildCall` if the caller is a workflow, or else None."""
        caller = current_caller()
        if caller is None:
            return None
        check_gid(gid)
        return ChildCall(self, caller, gid)

    def is_in(self, cluster: Cluster) -> bool:
        """Return whether this client's cluster is the one at these URLs."""
        return cluster == self.cluster or not {*urls_of(cluster)}.isdisjoint(urls_of(self.cluster))

    async def wait(self, gid: str) -> Ended | None:
        """Return the outcome of a workflow that ends in this process, or None to query the coordinator."""
        self._check_open()
        return await self._results.wait(gid)

    async def request_start(self, call: Call, *, parent: str = "", started_by: str = "") -> Answer:
        self._check_open()
        command = {
            "do": WITH_FINGERPRINT if call.fingerprint_hash else "start",
            **call.fields(),
            "parent": parent,
            **call.limits._asdict(),
            **trace_fields(current_trace()),
        }
        if started_by:
            command["started_by"] = started_by
        reply: asyncio.Future[Answer | TransactionError | None] = asyncio.get_running_loop().create_future()
        self._spawn(self._start(call.gid, command, reply)).add_done_callback(lambda _: _resolve(reply, None))
        answer = await reply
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
        stored_call = call._replace(arguments=answer["arguments"])
        return await self.request_start(stored_call, parent=parent, started_by=started_by)

    async def _start(
        self, gid: str, command: Answer, reply: asyncio.Future[Answer | TransactionError | None]
    ) -> None:
        """Send a start, and retry while its outcome is unknown, since this worker may own the workflow."""
        loop = asyncio.get_running_loop()
        deadline, retries, may_be_stored = loop.time() + TIMEOUT_S, 0, False
        while True:
            try:
                answer = await self.connection.command(gid, command)
                if answer["is"] != "error":
                    self._accept(gid, answer)
                    return _resolve(reply, answer)
                if not answer["retry"]:
                    return _resolve(reply, Rejected(gid, f"{answer['status']}: {answer['error']}"))
                if loop.time() >= deadline:  # the coordinator is full, or is being upgraded
                    return _resolve(reply, Unavailable(gid, answer["error"]))
            except TransactionError as error:
                _resolve(reply, error)
                may_be_stored |= isinstance(error, OutcomeUnknown)
                if not may_be_stored:
                    return None
            await asyncio.sleep(backoff_s(retries, first_s=0.05, max_s=2))
            retries += 1

    # --- other requests -------------------------------------------------------------------------------------

    async def send_event(self, gid: str, event: str, value: Any) -> Ack:
        return await self._send(gid, "send", event_fields(event, value))

    async def send_message(self, gid: str, name: str, value: Any, message_id: str | None) -> Ack:
        if message_id is None and isinstance(current_caller(), Branch):
            raise InvalidUsage(
                "a replay may send this again: pass a message_id, or send the message in a step"
            )
        fields = message_fields(name, value, message_id)
        return await self._send(gid, "message", fields, has_id=message_id is not None)

    async def _send(self, gid: str, route: str, body: Mapping[str, str], *, has_id: bool = True) -> Ack:
        if child := self._child_call(gid):
            await child.send(route, body, has_id=has_id)
            return Ack()
        return read_ack((await self.send_request(gid, route, body)).get("ack"), gid)

    async def cancel(self, gid: str, reason: str) -> Ack:
        if child := self._child_call(gid):
            await child.cancel(reason)
            return Ack()
        return read_ack((await self.send_request(gid, "cancel", {"data": reason})).get("ack"), gid)

    async def status(self, gid: str) -> Status:
        answer = await self.send_read(gid, {"do": "result"})
        if answer["is"] != "ended":
            return "needs attention" if answer.get("needs_attention") else "running"
        ended = Ended.of(answer)
        return "succeeded" if ended.succeeded else "stopped" if ended.is_stopped else "rolled back"

    async def find(self, filters: Mapping[str, str], limit: int, cursor: str) -> WorkflowPage:
        """Return a page. The coordinator limits its work for one request, so a page may take several."""
        if filters["status"] not in ("", *get_args(Status)) or limit not in range(1, LISTED_MAX + 1):
            raise ValueError(f"status must be one of {get_args(Status)}, and limit from 1 to {LISTED_MAX}")
        found: list[ListedWorkflow] = []
        while True:
            request = {**filters, "limit": limit - len(found), "cursor": cursor}
            page = await self.connection.request("list", request)
            found += (ListedWorkflow(*map(each.get, ListedWorkflow._fields)) for each in page["workflows"])
            if not (cursor := page["cursor"]) or len(found) >= limit:
                return WorkflowPage(found, cursor)

    async def progress(self, gid: str, returns: Any) -> Any:
        return from_stored((await self.send_read(gid, {"do": "progress"}))["data"], returns, is_own=False)

    async def send_request(self, gid: str, route: str, body: Mapping[str, object]) -> Answer:
        """Send a request that appends to a workflow's journal."""
        self._check_open()
        answer = await self.connection.request(route, {"gid": gid, **body})
        self.refresh(gid)
        return answer

    async def send_read(self, gid: str, command: Mapping[str, str]) -> Answer:
        """Send a command that need not be ordered with the workflow's other commands."""
        check_gid(gid)
        self._check_open()
        pending = self.connection.command(gid, command, is_read=True)
        try:
            await asyncio.wait([pending])  # `close` cancels it, and that must not cancel the caller
        finally:
            pending.cancel()
        self._check_open()
        answer = pending.result()
        if answer["is"] == "error":
            raise (Unavailable if answer["retry"] else rejection(answer["status"]))(
                gid, f"{answer['status']}: {answer['error']}"
            )
        return answer

    def _spawn[Value](self, coroutine: Coroutine[Any, Any, Value]) -> asyncio.Task[Value]:
        return self._track(start_task(coroutine, self._context.copy()))

    def _track[Value](self, task: asyncio.Task[Value]) -> asyncio.Task[Value]:
        if task not in self._tasks:  # a timed-out attempt may outlive several executions
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
        return task

    def _check_open(self) -> None:
        if self.is_closed:
            raise not_running(self.service)


def not_running(service: str) -> RuntimeError:
    return RuntimeError(f"the worker or client for {service} is not running: use it inside its `with` block")


def _resolve(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _decode_result(gid: str, ended: Ended, returns: Any, *, is_own: bool) -> Any:
    """Return the result of a workflow, or raise RolledBack.

    PolicyUnmet is raised only if the caller is not a workflow. A workflow continues as far as the policy
    allows, and must not see an error that its replay would not see.
    """
    if not ended.succeeded:
        error = (Stopped if ended.is_stopped else RolledBack)(gid, ended.text)
        if ended.may_be_committed is not None:
            error.may_be_committed = ended.may_be_committed
        if ended.refusal and current_caller():
            error._refusal = ended.refusal
        raise error
    if current_caller() is None:
        read_ack(ended.ack, gid)
    return from_stored(ended.text, returns, is_own=is_own)


class Results:
    """Waits for workflows to finish. A worker calls `wake` for the workflows that it runs itself."""

    def __init__(
        self,
        connection: Connection,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
        runs_here: Callable[[str], bool],
    ) -> None:
        self._connection = connection
        self._spawn = spawn
        self._runs_here = runs_here
        self._waiters: dict[str, dict[asyncio.Future[Outcome], None]] = {}
        self._watched: dict[float, dict[str, float]] = {RECENT_POLL_S: {}, POLL_S: {}}
        """For each poll timeout: the workflows that run elsewhere, and when the wait for each started."""
        self._pollers: dict[float, asyncio.Task[None]] = {}

    async def wait(self, gid: str) -> Ended | None:
        """Return the outcome of a workflow that ends here, or None to query again. Raises if it halts."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[Outcome] = loop.create_future()
        if gid not in self._waiters and not self._runs_here(gid):
            self._watch(RECENT_POLL_S, gid, loop.time())
        waiters = self._waiters.setdefault(gid, {})
        waiters[waiter] = None
        try:
            outcome = await waiter
        finally:
            del waiters[waiter]
            if not waiters and self._waiters.get(gid) is waiters:
                self.wake(gid, None)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def wake(self, gid: str, outcome: Outcome) -> None:
        for watched in self._watched.values():
            watched.pop(gid, None)
        for waiter in self._waiters.pop(gid, ()):
            if not waiter.done():
                waiter.set_result(outcome)

    def fail(self, problem: str) -> None:
        """Notify all callers that the outcome is unknown. Their workflows are stored and keep running."""
        for gid in [*self._waiters]:
            self.wake(gid, OutcomeUnknown(gid, problem))

    def close(self) -> None:
        for gid in [*self._waiters]:
            self.wake(gid, None)

    def _watch(self, poll_s: float, gid: str, since_s: float) -> None:
        self._watched[poll_s][gid] = since_s
        if poll_s not in self._pollers or self._pollers[poll_s].done():
            self._pollers[poll_s] = self._spawn(self._poll_all(poll_s))

    async def _poll_all(self, poll_s: float) -> None:
        watched, loop = self._watched[poll_s], asyncio.get_running_loop()
        while watched:
            gids = rotate_batch(watched)
            has_more = len(watched) > len(gids)
            ended = await self._poll(gids, 0 if has_more else poll_s, is_recent=poll_s == RECENT_POLL_S)
            # Back off if the poll reported only workflows that now run here or are no longer watched.
            all_local = bool(ended) and all(gid not in watched or self._runs_here(gid) for gid in ended)
            self._wake_all(ended)
            for gid in gids if poll_s == RECENT_POLL_S else ():
                if gid in watched and loop.time() > watched[gid] + RECENT_S:
                    self._watch(POLL_S, gid, watched.pop(gid))
            await asyncio.sleep(RECENT_POLL_S if has_more or all_local else POLL_INTERVAL_S)

    async def _poll(self, gids: list[str], wait_s: float, *, is_recent: bool) -> Mapping[str, Answer | None]:
        """Return the workflows that may have ended, each with its outcome, or None to query its status."""
        request = {"awaited": gids, "wait_ms": round(wait_s * 1000), "outcomes": is_recent}
        try:
            answer = await self._connection.request("await", request)
        except TransactionError as error:  # callers wait out an outage, but are notified of a rejection
            await asyncio.sleep(POLL_S)
            return dict.fromkeys(gids if isinstance(error, Rejected) else ())
        return {gid: answer.get("outcomes", {}).get(gid) for gid in answer["ended"]}

    def _wake_all(self, ended: Mapping[str, Answer | None]) -> None:
        recent_s = asyncio.get_running_loop().time() - RECENT_S
        for gid, outcome in ended.items():
            if not self._runs_here(gid):
                is_recent = self._watched[RECENT_POLL_S].get(gid, -inf) >= recent_s
                self.wake(gid, Ended.of(outcome) if outcome and is_recent else None)
            for watched in self._watched.values():
                watched.pop(gid, None)


def rotate_batch(items: dict[str, Any]) -> list[str]:
    """Return as many keys as fit in a request. If more remain, rotate the returned keys to the end."""
    batch = [*islice(items, WATCHED_MAX)]
    if len(items) > WATCHED_MAX:
        for key in batch:
            items[key] = items.pop(key)
    return batch
