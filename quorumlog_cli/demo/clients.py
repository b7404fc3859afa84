"""The clients of a demo. At each node, one writes, one makes linearizable reads, one makes stale
(serializable) reads, and one polls the node's role.

Their responses go into two places: into the recording, for people, and into a history, for the
checkers. Each client waits for its answer before it asks again, so a node that refuses slowly is asked less
often.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any

import grpc.aio

from kvstore.checking.history import Operation, Put, Range, Request
from kvstore.pb.rpc_pb2 import PutResponse
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.demo.record import Answer, Kind, Outcome, Recording, Role, RoleSample
from quorumlog_cli.history.rpc import Rpc, perform

KEYS = 12
THINK_TIMES_S: dict[Kind, float] = {"write": 0.04, "read": 0.08, "stale read": 0.12}
"""How long each client pauses after an answer. There are a few hundred calls a second in all, so that even on
a small machine the nodes have the CPUs to themselves."""
AFTER_ERROR_S = 0.15
MET_TRAILER = "quorumlog-ack-met"
CONNECT_TIMEOUT_S = 5.0
"""Right after five nodes were started, the first connection may take this long. That says nothing about the
nodes."""
POLL_INTERVAL_S = 0.1
ACKNOWLEDGED_TIMEOUT_S = 30.0
POLL_TIMEOUT_S = 0.5
UNREACHED = "failed to connect to all addresses"
"""Part of grpcio's message if nobody listens: the call was never sent."""


class TrailerRpc(Rpc):
    """Keeps the trailers of the answer to the last write."""

    trailers: Mapping[str, str] = MappingProxyType({})

    async def put(self, request: Any, timeout_s: float | None = None) -> PutResponse:
        call = self.start("KV/Put", request, PutResponse.FromString, timeout_s)
        reply: PutResponse = await call
        self.trailers = dict(await call.trailing_metadata() or ())
        return reply


class Clients:
    """Three clients at each node, which work from `start` to `stop`. Times count from the construction."""

    def __init__(
        self, nodes: Sequence[Node], recording: Recording, *, deadline_s: float, prefix: bytes = b""
    ) -> None:
        """All their keys begin with `prefix`."""
        self.history = recording.history
        self.deadline_s = deadline_s
        self.token = ""
        """For a cluster with authentication. It may be replaced at any time."""
        self._nodes = nodes
        self._prefix = prefix
        self._recording = recording
        self._begun_s = time.monotonic()
        self._processes = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = asyncio.Event()

    def now_s(self) -> float:
        return time.monotonic() - self._begun_s

    def start(self) -> None:
        for index in range(len(self._nodes)):
            self._tasks.append(asyncio.create_task(self._watch(index)))
            self._tasks += [asyncio.create_task(self._run(index, kind)) for kind in THINK_TIMES_S]

    async def stop(self) -> None:
        """Let each client finish its call. If one of them raised an error, raise that."""
        self._stopping.set()
        tasks, self._tasks = self._tasks, []
        await asyncio.gather(*tasks)

    async def abandon(self) -> None:
        """End all clients at once, because the demonstration was interrupted."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def raise_failed(self) -> None:
        """Raise the error of a client that has failed, if any."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def wait_acknowledged(self, *, since_s: float, at: Collection[str] = ()) -> None:
        """Return when a write that began after `since_s` was acknowledged, by one of the nodes in `at` if
        that is given. If this takes too long, return all the same."""
        answers = self._recording.answers

        async def is_there() -> bool:
            self.raise_failed()
            return any(
                (answer.kind, answer.outcome) == ("write", "acknowledged")
                and answer.begin_s >= since_s
                and (not at or answer.node in at)
                for answer in reversed(answers)
            )

        with contextlib.suppress(ClusterError):
            await wait_until(is_there, "a write is acknowledged", ACKNOWLEDGED_TIMEOUT_S)

    def new_process(self) -> int:
        self._processes += 1
        return self._processes

    async def call(self, rpc: Rpc, index: int, process: int, request: Request) -> Operation:
        """Make one call, and record it in the history."""
        node = self._nodes[index].name
        operation = Operation(len(self.history.operations), process, node, request, time.monotonic_ns())
        self.history.operations.append(operation)
        rpc.token = self.token
        await perform(rpc, operation, self.deadline_s)
        return operation

    async def write_at_once(self, index: int, number: int) -> None:
        """Send this many writes to a node at once, each from a client of its own. They count like all
        others."""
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
        """Add the answer to the recording."""
        words, outcome = _classify(operation, trailers)
        self._recording.answers.append(Answer(operation.node, kind, begin_s, self.now_s(), outcome, words))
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
                if operation.return_ns is None:  # it may still take effect, so continue as a new client
                    process = self.new_process()
                is_done = outcome in ("acknowledged", "degraded")
                await self._pause(THINK_TIMES_S[kind] if is_done else AFTER_ERROR_S)

    def _request(self, kind: Kind, process: int, number: int) -> Request:
        key = self._key(process * 7 + number)
        if kind == "write":
            return Put(key, b"client-%d-write-%d" % (process, number))
        return Range(key, serializable=kind == "stale read")

    def _key(self, number: int) -> bytes:
        return b"%skey-%02d" % (self._prefix, number % KEYS)

    async def _pause(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):  # wait_for may lose a cancellation
                await self._stopping.wait()

    async def _watch(self, index: int) -> None:
        member = self._nodes[index]
        async with Rpc(member.endpoint, timeout_s=POLL_TIMEOUT_S) as rpc:
            while not self._stopping.is_set():
                role, term = await role_and_term(rpc)
                self._recording.samples.append(RoleSample(self.now_s(), member.name, role, term))
                await self._pause(POLL_INTERVAL_S)


async def role_and_term(rpc: Rpc) -> tuple[Role, int]:
    """Ask a node for its role and term. This is only what the node itself believes."""
    try:
        status = await rpc.status()
    except grpc.aio.AioRpcError:
        return "silent", 0
    if not status.leader:
        return "no leader", status.raftTerm
    return ("leader" if status.leader == status.header.member_id else "follower"), status.raftTerm


def _classify(operation: Operation, trailers: Mapping[str, str]) -> tuple[str, Outcome]:
    """Return the error that the client got, or "", and the outcome. `trailers` are those of a successful
    write."""
    if operation.outcome == "ok" and not is_reported_applied(operation):
        is_met = not isinstance(operation.request, Put) or trailers.get(MET_TRAILER, "yes") == "yes"
        return "", "acknowledged" if is_met else "degraded"
    words = operation.error.rpartition(" (applied: ")[0]
    if is_reported_applied(operation):
        # Remove the revision, so that the report groups these errors into one row.
        return re.sub(r"revision \d+", "revision ...", words), "unmet"
    if UNREACHED in words:
        return "connection failed: nothing is listening", "unreached"
    return words, "refused" if operation.outcome == "fail" else "unknown"


def is_reported_applied(operation: Operation) -> bool:
    """Whether the client got an error which says that the write was done."""
    return operation.error.endswith(" (applied: yes)")


def counts(answers: Sequence[Answer], node: str) -> Counter[tuple[Kind, Outcome]]:
    """Return how often a node's clients got each outcome."""
    return Counter((answer.kind, answer.outcome) for answer in answers if answer.node == node)
