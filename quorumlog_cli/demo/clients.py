"""The demo clients. Each node gets a writer, a linearizable reader, a stale (serializable) reader, and a
poller for its role.

Responses go into both the recording, for the report, and the history, for the checkers. Each client waits for
a response before its next request, so a node that is slow to reject requests receives fewer of them.
"""

import asyncio
import contextlib
import re
import time
from collections import Counter
from collections.abc import Awaitable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import grpc.aio

from kvstore.checking.history import Operation, Put, Range
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.record import CallRecord, Kind, Outcome, Recording, Role, RoleSample
from quorumlog_cli.history.rpc import Rpc, record_outcome

KEYS = 12
KEY_PREFIX = b"key-"
THINK_TIMES_S: dict[Kind, float] = {"write": 0.04, "read": 0.08, "stale read": 0.12}
"""Each client's pause after a response. This keeps the total at a few hundred calls per second, which leaves
the CPUs to the nodes even on a small machine."""
ERROR_BACKOFF_S = 0.15
MET_TRAILER = "quorumlog-ack-met"
CONNECT_TIMEOUT_S = 5.0
"""The first connection may take this long just after five nodes start, even if they are healthy."""
POLL_INTERVAL_S = 0.1
ACKNOWLEDGED_TIMEOUT_S = 30.0
POLL_TIMEOUT_S = 0.5
CONNECT_ERROR_TEXT = "failed to connect to all addresses"
"""Part of grpcio's error message when nothing is listening, meaning that the call was never sent."""


class TrailerRpc(Rpc):
    """An Rpc that keeps the trailers of the last write's response."""

    trailers: Mapping[str, str] = MappingProxyType({})

    async def put(self, request: Any, timeout_s: float | None = None) -> PutResponse:
        call = self.start("KV/Put", request, PutResponse.FromString, timeout_s)
        reply: PutResponse = await call
        self.trailers = dict(await call.trailing_metadata() or ())
        return reply


class Clients:
    """Three clients per node, which run from `start` to `stop`. Times are relative to construction."""

    def __init__(
        self, nodes: Sequence[Node], recording: Recording, *, deadline_s: float, prefix: bytes = b""
    ) -> None:
        """Create clients whose keys all start with `prefix`."""
        self.history = recording.history
        self.deadline_s = deadline_s
        self.token = ""
        """The auth token, if the cluster needs one. It may be replaced at any time."""
        self._nodes = nodes
        self._prefix = prefix
        self._recording = recording
        self._start_s = time.monotonic()
        self._processes = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()

    def now_s(self) -> float:
        return time.monotonic() - self._start_s

    def start(self) -> None:
        for index in range(len(self._nodes)):
            self._tasks.append(asyncio.create_task(self._poll_role(index)))
            self._tasks += [asyncio.create_task(self._run(index, kind)) for kind in THINK_TIMES_S]

    async def stop(self) -> None:
        """Let each client finish its call. Re-raise any client's error."""
        self._stopping.set()
        tasks, self._tasks = self._tasks, []
        await asyncio.gather(*tasks)

    async def abandon(self) -> None:
        """Cancel all clients immediately, as when the demo is interrupted."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def raise_if_failed(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    async def wait_acknowledged(self, *, since_s: float, at: Collection[str] = ()) -> None:
        """Wait until a write that started after `since_s` is acknowledged, by a node in `at` if given. On a
        timeout, return without raising."""
        answers = self._recording.answers

        async def is_acknowledged() -> bool:
            self.raise_if_failed()
            return any(
                (answer.kind, answer.outcome) == ("write", "acknowledged")
                and answer.begin_s >= since_s
                and (not at or answer.node in at)
                for answer in reversed(answers)
            )

        with contextlib.suppress(ClusterError):
            await wait_until(is_acknowledged, "a write is acknowledged", ACKNOWLEDGED_TIMEOUT_S)

    def new_process(self) -> int:
        self._processes += 1
        return self._processes

    async def call(self, rpc: Rpc, index: int, process: int, request: Put | Range) -> Operation:
        """Make one call, and record it in the history."""
        node = self._nodes[index].name
        operation = Operation(len(self.history.operations), process, node, request, time.monotonic_ns())
        self.history.operations.append(operation)
        rpc.token = self.token
        sent: Awaitable[Any]
        if isinstance(request, Put):
            sent = rpc.put(PutRequest(key=request.key, value=request.value), self.deadline_s)
        else:
            read = RangeRequest(
                key=request.key, range_end=request.range_end, serializable=request.serializable
            )
            sent = rpc.range(read, self.deadline_s)
        await record_outcome(operation, sent)
        return operation

    async def write_burst(self, index: int, number: int) -> None:
        """Send `number` concurrent writes to a node, each from its own client, and record them as usual."""
        async with TrailerRpc(self._nodes[index].endpoint) as rpc:

            async def write(process: int, key: int) -> None:
                begin_s = self.now_s()
                request = Put(self._key(key), b"client-%d-burst" % process)
                operation = await self.call(rpc, index, process, request)
                self._record(operation, "write", begin_s, rpc.trailers)

            await asyncio.gather(*(write(self.new_process(), key) for key in range(number)))

    def _record(
        self, operation: Operation, kind: Kind, begin_s: float, trailers: Mapping[str, str]
    ) -> Outcome:
        message, outcome = _classify(operation, trailers)
        self._recording.answers.append(
            CallRecord(operation.node, kind, begin_s, self.now_s(), outcome, message)
        )
        return outcome

    async def _run(self, index: int, kind: Kind) -> None:
        member = self._nodes[index]
        process, number = self.new_process(), 0
        rpc = TrailerRpc(member.endpoint)
        async with rpc:
            await rpc.is_connected(CONNECT_TIMEOUT_S)
            while not self._stopping.is_set():
                number += 1
                begin_s = self.now_s()
                operation = await self.call(rpc, index, process, self._request(kind, process, number))
                outcome = self._record(operation, kind, begin_s, rpc.trailers)
                if operation.return_ns is None:  # the call may still take effect, so use a new process id
                    process = self.new_process()
                is_done = outcome in ("acknowledged", "degraded")
                await self._pause(THINK_TIMES_S[kind] if is_done else ERROR_BACKOFF_S)

    def _request(self, kind: Kind, process: int, number: int) -> Put | Range:
        key = self._key(process * 7 + number)
        if kind == "write":
            return Put(key, b"client-%d-write-%d" % (process, number))
        return Range(key, serializable=kind == "stale read")

    def _key(self, number: int) -> bytes:
        return b"%s%s%02d" % (self._prefix, KEY_PREFIX, number % KEYS)

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):  # wait_for may lose a cancellation
                await self._stopping.wait()

    async def _poll_role(self, index: int) -> None:
        member = self._nodes[index]
        async with Rpc(member.endpoint, timeout_s=POLL_TIMEOUT_S) as rpc:
            while not self._stopping.is_set():
                role, term = await role_and_term(rpc)
                self._recording.samples.append(RoleSample(self.now_s(), member.name, role, term))
                await self._pause(POLL_INTERVAL_S)


async def role_and_term(rpc: Rpc) -> tuple[Role, int]:
    """Query a node for its role and term, which reflect only the node's own view."""
    try:
        status = await rpc.status()
    except grpc.aio.AioRpcError:
        return "silent", 0
    if not status.leader:
        return "no leader", status.raftTerm
    return ("leader" if status.leader == status.header.member_id else "follower"), status.raftTerm


def _classify(operation: Operation, trailers: Mapping[str, str]) -> tuple[str, Outcome]:
    """Return the client's error message, or "", and the outcome. `trailers` apply to successful writes."""
    if operation.outcome == "ok" and not is_reported_applied(operation):
        is_met = not isinstance(operation.request, Put) or trailers.get(MET_TRAILER, "yes") == "yes"
        return "", "acknowledged" if is_met else "degraded"
    message = operation.error.rpartition(" (applied: ")[0]
    if is_reported_applied(operation):
        # Remove the revision, so that the report groups these errors into one row.
        return re.sub(r"revision \d+", "revision ...", message), "unmet"
    if CONNECT_ERROR_TEXT in message:
        return "connection failed: nothing is listening", "unreached"
    return message, "refused" if operation.outcome == "fail" else "unknown"


def is_reported_applied(operation: Operation) -> bool:
    """Return whether the client's error reports that the write was applied."""
    return operation.error.endswith(" (applied: yes)")


def counts(answers: Sequence[CallRecord], node: str) -> Counter[tuple[Kind, Outcome]]:
    """Return how often a node's clients got each outcome."""
    return Counter((answer.kind, answer.outcome) for answer in answers if answer.node == node)
