"""Records clients' key-value requests, with the results that the application saw.

A call counts as one operation however often the client retries it, which exposes a retry applied twice.
"""

import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from kvstore.checking.history import Operation, PutResult, Range, Request, has_predictable_response
from kvstore.client import Client, ClientError, SyncClient
from kvstore.client.acks import parse_leader_ack
from kvstore.client.connection import SPARED_TRAILER, Method
from kvstore.client.errors import AppliedWithFault
from kvstore.client.failover import Failover
from quorumlog_cli.history.messages import KeyRequest, Unsupported, request_from, result_from
from quorumlog_cli.testing.exchanges import WITHOUT_FAULTS_DEPTH

OPERATIONS_MAX: Final = 1_000_000
"""The longest history that is checked: about a gigabyte with small values."""
RESERVED_RANGE_DELETE: Final = "a delete whose range includes the coordinator's records"


class Recorder:
    """The history of all clients of one cluster. It is thread-safe."""

    def __init__(self, start_revision: int = 0) -> None:
        """Start a history that follows `start_revision`."""
        self.start_revision = start_revision
        self.historical_reads: set[int] = set()
        """The ids of the reads that asked for a past revision."""
        self._lock = threading.Lock()
        self._operations: list[Operation] = []
        self.omissions: set[str] = set()
        """Descriptions of the calls that could not be recorded, because the checker does not support them."""
        self.exempt: dict[object, Any] = {}
        """The in-flight messages of calls made inside `without_faults`."""

    def attach(self, client: Client | SyncClient) -> None:
        """Record the requests of a client that has not been used yet."""
        inner = client._client if isinstance(client, SyncClient) else client
        inner._calls = cast(Failover, _RecordingFailover(inner._calls, self))

    def operations(self) -> list[Operation]:
        """Return the history so far. The calls in flight have an unknown outcome.

        A write whose error reports that it was applied is `ok`, but may have no result.
        """
        with self._lock:
            return list(self._operations)

    async def record(self, send: Any, method: Method[Any], message: Any, *args: Any, **options: Any) -> Any:
        """Call `send`, a method of `Failover`, with the other arguments."""
        call = object()
        if WITHOUT_FAULTS_DEPTH.get():
            self.exempt[call] = message
        try:
            return await self._record(partial(send, method, message, *args, **options), message)
        finally:
            self.exempt.pop(call, None)

    async def _record(self, send: Callable[[], Awaitable[Any]], message: Any) -> Any:
        operation = self._begin(message) if isinstance(message, KeyRequest) else None
        if operation is None:
            return await send()
        try:
            answer = await send()
        except ClientError as error:
            self._record_failure(operation, error)
            raise
        response, trailers = answer if isinstance(answer, tuple) else (answer, {})
        if trailers.get(SPARED_TRAILER):
            self.omissions.add(RESERVED_RANGE_DELETE)
        if parse_leader_ack(trailers) is None:  # a leader-only ack leaves the outcome unknown
            is_historical = isinstance(operation.request, Range) and message.revision > 0
            if is_historical:
                self.historical_reads.add(operation.id)
            revision = message.revision if is_historical else response.header.revision
            request = _with_effective_limit(operation.request, response)
            result = result_from(response, request)
            self._end(operation, request=request, outcome="ok", revision=revision, result=result)
        return answer

    def _begin(self, message: KeyRequest) -> Operation | None:
        try:
            request = request_from(message)
        except Unsupported as error:
            self.omissions.add(str(error))
            return None
        with self._lock:
            number = len(self._operations)
            if number >= OPERATIONS_MAX:
                self.omissions.add(f"more than {OPERATIONS_MAX:,} calls")
                return None
            # Each call is a separate process, since a client may have many in flight.
            self._operations.append(Operation(number, number, "", request, time.monotonic_ns()))
            return self._operations[-1]

    def _record_failure(self, operation: Operation, error: ClientError) -> None:
        revision = error.revision if isinstance(error, AppliedWithFault) else 0
        if error.applied == "no":
            self._end(operation, outcome="fail", error=str(error))
        elif revision:
            result = PutResult() if has_predictable_response(operation.request) else None
            self._end(operation, outcome="ok", revision=revision, result=result, error=str(error))
        elif error.applied == "yes":
            self.omissions.add("a write that was reported as applied, but without its revision")

    def _end(self, operation: Operation, **fields: Any) -> None:
        with self._lock:
            self._operations[operation.id] = replace(operation, return_ns=time.monotonic_ns(), **fields)


def _with_effective_limit(request: Request, response: Any) -> Request:
    """Lower a read's limit to the length of its page, if the member ended the page early to save memory."""
    if isinstance(request, Range) and request.options and response.more:
        if 0 < len(response.kvs) < request.options.limit:
            return replace(request, options=replace(request.options, limit=len(response.kvs)))
    return request


class _RecordingFailover:
    """Wraps the `Failover` of a client, through which all its requests pass."""

    def __init__(self, calls: Failover, recorder: Recorder) -> None:
        self._calls = calls
        self.read = partial(recorder.record, calls.read)
        self.write = partial(recorder.record, calls.write)
        self.write_exactly_once = partial(recorder.record, calls.write_exactly_once)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._calls, name)
