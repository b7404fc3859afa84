"""The background load: runs the demo clients against every node, and checks their history."""

import asyncio
import secrets
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import grpc.aio

from kvstore.checking.history import Operation, Range, may_be_stale
from kvstore.checking.linearizability import check_linearizable
from kvstore.checking.revision_checker import Undecided
from kvstore.pb import rpc_pb2
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.demo.clients import Clients
from quorumlog_cli.demo.record import Recording
from quorumlog_cli.history.rpc import Rpc
from quorumlog_cli.ui.logs import LOAD_PREFIX
from quorumlog_cli.ui.states import Json

CALLS_MAX: Final = 30_000
"""The load stops after this many calls, since all of them are kept for the check."""
CALL_TIMEOUT_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.1
LOGIN_INTERVAL_S: Final = 30.0
"""The interval between logins, well below a token's lifetime."""


def check_history(operations: Sequence[Operation]) -> Json:
    """Check whether a history is linearizable, violated or undecided. Only a linearizable read can reveal a
    violation, so there is nothing to check unless at least one succeeded."""
    answered = [op for op in operations if op.outcome == "ok" and not may_be_stale(op.request)]
    reads = sum(isinstance(op.request, Range) for op in answered)
    counts = {"calls": len(operations), "reads": reads, "writes": len(answered) - reads}
    if not reads:
        return counts | {"verdict": "nothing to check"}
    try:
        violations = check_linearizable(operations)
    except Undecided as error:
        return counts | {"verdict": "undecided", "detail": str(error)}
    if violations:
        return counts | {"verdict": "violated", "detail": str(violations[0])}
    return counts | {"verdict": "linearizable"}


class Load:
    """The background clients. Each run has its own keys, so that its history starts from an empty store."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._recording = Recording("", "", ())
        self._task: asyncio.Task[None] | None = None
        self._writes: Counter[str] = Counter()
        self._verdict: Json | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def status(self) -> Json:
        calls = len(self._recording.history.operations)
        return {
            "is_running": self.is_running,
            "calls": calls,
            "is_full": calls >= CALLS_MAX,
            "writes": self._writes,
            "verdict": self._verdict,
        }

    def start(self) -> None:
        """Start a new history, unless the load is running."""
        if not self.is_running:
            self._recording, self._writes, self._verdict = Recording("", "", ()), Counter(), None
            self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Stop the load. Calls in flight stay in the history, with an unknown outcome."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def check(self) -> Json:
        """Check the history so far. The verdict is part of the status until the next check or run."""
        recording = self._recording
        # Calls in flight are copied, since they may still change.
        operations = [op if op.return_ns else replace(op) for op in recording.history.operations]
        verdict = await asyncio.to_thread(check_history, operations)
        if recording is self._recording:
            self._verdict = verdict
        return verdict

    async def _run(self) -> None:
        recording, prefix = self._recording, f"{LOAD_PREFIX}{secrets.token_hex(3)}/".encode()
        clients = Clients(self._cluster.nodes, recording, deadline_s=CALL_TIMEOUT_S, prefix=prefix)
        clients.token, login_s = await self._token(), clients.now_s()
        clients.start()
        try:
            while len(recording.history.operations) < CALLS_MAX:
                await asyncio.sleep(POLL_INTERVAL_S)
                clients.raise_if_failed()
                self._count_writes(recording)
                if clients.now_s() - login_s > LOGIN_INTERVAL_S:
                    clients.token, login_s = await self._token() or clients.token, clients.now_s()
        finally:
            await clients.abandon()
            self._count_writes(recording)

    def _count_writes(self, recording: Recording) -> None:
        self._writes.update(answer.outcome for answer in recording.answers if answer.kind == "write")
        recording.answers.clear()
        recording.samples.clear()

    async def _token(self) -> str:
        """Return an auth token, or "" if there is no user or no node issues a token."""
        login = self._cluster.login
        request = rpc_pb2.AuthenticateRequest(name=login.user, password=login.password)
        for node in self._cluster.nodes if login.user else ():
            async with Rpc(node.endpoint, timeout_s=CALL_TIMEOUT_S) as rpc:
                try:
                    reply = await rpc.start(
                        "Auth/Authenticate", request, rpc_pb2.AuthenticateResponse.FromString
                    )
                except grpc.aio.AioRpcError:
                    continue
                return str(reply.token)
        return ""
