"""A process's connection to the coordinator. One request carries the commands for all its workflows."""

import asyncio
import json
import os
import secrets
from collections import deque
from collections.abc import Mapping, Sequence
from contextvars import Context
from math import ceil, inf
from typing import Any, Final, NamedTuple, Protocol

from ..._protocol.limits import COMMANDS_MAX
from ..._protocol.pacing import Pacer, Round
from ...errors import OutcomeUnknown, Rejected, TransactionError, Unavailable, WorkflowNotFound
from ...http import Reply
from ...initiator import TIMEOUT_S, create_client
from ...io import LoopIo
from ...nodes import LATE_S, error_message, parse_body
from ...tls import TlsFiles
from ..introspection.tasks import start_task

type Answer = Mapping[str, Any]
"""The response to a command. Its `is` field gives the type."""
type Cluster = str | Sequence[str] | None
"""The URLs with which a worker or a client was created. They identify its cluster."""

UNPACED_BATCHES: Final = 2
"""The number of concurrent batches allowed without pacing. Further commands wait, and form larger batches."""
SPLIT_THRESHOLD: Final = 64
"""Above this many outstanding writes, they are split across batches. With a single batch, all workflows would
move in lockstep, and this process and the coordinator would each be idle while the other works. Below the
threshold, the extra replication round would cost more than it saves."""
BATCH_BYTES_MAX: Final = 900_000
"""The coordinator accepts requests of 1 MiB. A larger command is sent alone."""
LONG_POLL_LATE_S: Final = 1.25
"""The time after which a long poll's response is late. A healthy node holds it for up to a second."""
LEADER_SEARCH_INTERVAL_S: Final = 5.0
"""How often a worker connected to a follower looks for the leader, which saves two hops per step."""


class Transport(Protocol):
    """Sends requests to the nodes of the coordinator. Tests and simulations substitute their own."""

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        """Post JSON to /v1/workflows/ROUTE, with retries. Raises Unavailable and OutcomeUnknown."""

    async def close(self) -> None: ...


class HttpTransport:
    """The HTTP transport. Heartbeats use separate connections and shorter timeouts."""

    def __init__(
        self, urls: str | Sequence[str] | None, token: str | None, patience_s: float, tls: TlsFiles
    ) -> None:
        self._requests = create_client(LoopIo(), urls, token, TIMEOUT_S, tls)
        self._heartbeats = create_client(LoopIo(), urls, token, min(patience_s, TIMEOUT_S), tls)
        self._heartbeats.attempt_timeout_s = min(patience_s / 2, self._heartbeats.attempt_timeout_s)
        self._is_first_request = True
        self._leader_search: asyncio.Task[None] | None = None
        self._next_search_s = -inf

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        is_urgent, self._is_first_request = route == "poll" and not self._is_first_request, False
        reply = await (self._heartbeats if is_urgent else self._requests).call_native_api(
            f"/v1/workflows/{route}",
            body,
            gid,
            late_s=LONG_POLL_LATE_S if route in ("poll", "await") else LATE_S,
        )
        if reply.is_from_follower:
            self._start_leader_search(body)
        return reply

    def _start_leader_search(self, batch: str) -> None:
        """Search in the background, so that an unresponsive node does not delay workflows."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_search_s and (self._leader_search is None or self._leader_search.done()):
            self._next_search_s = now_s + LEADER_SEARCH_INTERVAL_S
            empty = json.dumps(json.loads(batch) | {"commands": []})
            self._leader_search = asyncio.create_task(
                self._requests.prefer_leader("/v1/workflows/batch", empty)
            )

    async def close(self) -> None:
        if self._leader_search is not None and self._leader_search.cancel():
            await asyncio.wait([self._leader_search])
        await self._requests.close()
        await self._heartbeats.close()


class Restored(Unavailable):
    """The cluster was restored from a backup since the worker's last heartbeat."""


class AccessDenied(Rejected):
    """The coordinator rejected the worker's token. This is correctable, and not a workflow's outcome."""


def rejection(status: int) -> type[Rejected]:
    """Return the error class for the HTTP status of a rejected request."""
    return {401: AccessDenied, 403: AccessDenied, 404: WorkflowNotFound}.get(status, Rejected)


class _Command(NamedTuple):
    gid: str
    text: str
    answer: asyncio.Future[Answer]
    is_read: bool


class Connection:
    """Sends one worker's requests. All methods are idempotent, and may raise TransactionError."""

    def __init__(self, transport: Transport, service: str) -> None:
        self._transport = transport
        self._service = service
        self._worker = _new_worker_id()
        self._cluster = ""
        """The cluster in which this worker has its lease."""
        self._has_lease = False
        self._queue: deque[_Command] = deque()
        self._in_flight: set[str] = set()
        """The workflows with a command in flight. Each has at most one, so its responses arrive in order."""
        self._senders: set[asyncio.Task[None]] = set()
        self._is_sender_scheduled = False
        self._pacer = Pacer()
        self._timer: asyncio.TimerHandle | None = None
        """Starts a sender task when the next batch is due."""

    @property
    def backlog(self) -> int:
        return len(self._queue) + len(self._in_flight)

    async def request(self, route: str, body: Mapping[str, Any]) -> Answer:
        """Send a request outside any batch."""
        text = json.dumps({"service": self._service, "process": self._worker, **body})
        return await self._post(route, text, body.get("gid", ""))

    async def heartbeat(self, body: Mapping[str, Any]) -> Answer:
        """Renew the lease, and return the hints. Raises Restored once, then continues as a new worker."""
        try:
            hints = await self.request("poll", {**body, "cluster": self._cluster if self._has_lease else ""})
        except Restored:
            self._worker, self._has_lease = _new_worker_id(), False
            raise
        self._cluster, self._has_lease = hints["cluster"], True
        return hints

    def command(
        self, gid: str, command: Mapping[str, Any], *, is_read: bool = False
    ) -> asyncio.Future[Answer]:
        """Queue a command for the next batch. Reads need not wait for the workflow's other commands."""
        answer = asyncio.get_running_loop().create_future()
        self._queue.append(_Command(gid, json.dumps({"gid": gid, **command}), answer, is_read))
        self._add_sender()
        return answer

    def close(self) -> None:
        self._cancel_timer()
        for sender in self._senders:
            sender.cancel()
        while self._queue:
            self._queue.pop().answer.cancel()

    def _add_sender(self) -> None:
        if self._queue and not self._is_sender_scheduled and self._may_send_now():
            self._is_sender_scheduled = True
            sender = start_task(self._send_batches(), Context())
            self._senders.add(sender)

    def _may_send_now(self) -> bool:
        """Return whether a batch may be sent now. If not, the timer or the end of a batch tries again."""
        if self._pacer.in_flight_batches < UNPACED_BATCHES:
            return True
        loop = asyncio.get_running_loop()
        wait_s = self._pacer.wait_s(loop.time())
        if 0 < wait_s < inf and self._timer is None:
            self._timer = loop.call_later(wait_s, self._on_timer, context=Context())
        return not wait_s

    def _on_timer(self) -> None:
        self._timer = None
        self._add_sender()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def _send_batches(self) -> None:
        self._is_sender_scheduled = False
        try:
            while self._queue and self._may_send_now() and (batch := self._next_batch()):
                current_round = self._pacer.begin(asyncio.get_running_loop().time(), len(batch))
                self._add_sender()
                await self._send(batch, current_round)
                self._cancel_timer()  # the next batch may now be due earlier
        finally:
            self._senders.discard(asyncio.current_task())

    def _next_batch(self) -> list[_Command]:
        batch: list[_Command] = []
        deferred: list[_Command] = []
        size = 0
        share = max(ceil((len(self._queue) + len(self._in_flight)) / UNPACED_BATCHES), SPLIT_THRESHOLD)
        in_flight_max = len(self._in_flight) + share
        while self._queue and len(batch) < COMMANDS_MAX and len(self._in_flight) < in_flight_max:
            if batch and size + len(self._queue[0].text) > BATCH_BYTES_MAX:
                break
            command = self._queue.popleft()
            if command.gid in self._in_flight and not command.is_read:
                deferred.append(command)
            elif not command.answer.cancelled():
                if not command.is_read:
                    self._in_flight.add(command.gid)
                batch.append(command)
                size += len(command.text)
        self._queue.extendleft(reversed(deferred))
        return batch

    async def _send(self, batch: Sequence[_Command], current_round: Round) -> None:
        head = json.dumps({"service": self._service, "process": self._worker, "cluster": self._cluster})
        body = f'{head[:-1]}, "commands": [{", ".join(command.text for command in batch)}]}}'
        loop, was_replicated = asyncio.get_running_loop(), False
        try:
            response = await self._post("batch", body, "")
        except TransactionError as error:
            for command in batch:
                if not command.answer.done():
                    command.answer.set_exception(type(error)(command.gid, str(error)))
        except BaseException:
            for command in batch:
                command.answer.cancel()
            raise
        else:
            for command, answer in zip(batch, response["answers"], strict=True):
                was_replicated |= not command.is_read and answer["is"] != "error"
                if "ack" in response:  # the ack policy is not met
                    answer["ack"] = response["ack"]
                if answer["is"] == "again":  # the answer did not fit in the response
                    self._queue.appendleft(command)
                elif not command.answer.done():
                    command.answer.set_result(answer)
        finally:
            self._pacer.end(loop.time(), current_round, was_replicated=was_replicated)
            self._in_flight.difference_update(command.gid for command in batch if not command.is_read)

    async def _post(self, route: str, body: str, gid: str) -> Answer:
        reply = await self._transport.post(route, body, gid)
        content = parse_body(reply)
        if reply.status == 410:
            raise Restored(gid, error_message(reply))
        if reply.status != 200:
            raise rejection(reply.status)(gid, f"{reply.status}: {error_message(reply)}")
        if not isinstance(content, dict):
            raise OutcomeUnknown(gid, "the response does not come from a coordinator")
        return content


def _new_worker_id() -> str:
    return f"{os.getpid()}-{secrets.token_hex(6)}"
