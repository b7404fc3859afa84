"""Makes etcd v3 calls on plain gRPC channels, and records their outcomes in a history.

The project's own client would retry and fail over, but a history must record single attempts.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Self

import grpc
import grpc.aio
from google.protobuf.message import Message

from kvstore.checking.history import (
    Operation,
    PutResult,
    Range,
    has_predictable_response,
)
from kvstore.pb import rpc_pb2
from ngrpc.fallback.grpcio_loops import ignore_poller_errors
from quorumlog_cli.history.messages import result_from

CONNECT_MS = 1000
"""The timeout for connecting and for the first bytes of HTTP/2. gRPC calls it min_reconnect_backoff_ms.

A very short limit would make a briefly busy member appear to be down. The limit is shorter than the request
timeout of the recording clients, so a write that was never sent is reported as such.
"""
CHANNEL_OPTIONS = [
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
]
ALL = b"\0"
"""As key and as range_end, this means every key."""
_REVISION = re.compile(r"revision (\d+)\)$")
"""Matches the end of the error for a write that is committed but does not yet satisfy the ack policy."""


def raw(data: bytes) -> bytes:
    return data


def applied(error: grpc.aio.AioRpcError) -> str | None:
    """Return whether a failed write was applied: "yes", "no" or "unknown"; None if unreported."""
    trailers: Any = error.trailing_metadata() or ()
    return dict(trailers).get("quorumlog-applied")


def is_certainly_not_applied(error: grpc.aio.AioRpcError) -> bool:
    """Return whether the server reported the write as not applied, or no connection was established."""
    if applied(error) == "no":
        return True
    unsent = "failed to connect to all addresses"  # grpcio's wording
    return error.code() == grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(unsent)


class Rpc:
    """One channel to one member. Each call has a deadline. Errors are grpc.aio.AioRpcError."""

    def __init__(self, endpoint: str, *, timeout_s: float = 5.0) -> None:
        self.endpoint = endpoint
        self.timeout_s = timeout_s
        self.token = ""
        """The auth token, if the cluster requires one."""
        self._channel = grpc.aio.insecure_channel(endpoint, options=CHANNEL_OPTIONS)
        ignore_poller_errors()
        self._calls: dict[tuple[str, Any], Any] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._channel.close(None)

    async def is_connected(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for a connection, and return whether there is one."""
        try:
            async with asyncio.timeout(timeout_s):  # wait_for may lose a cancellation
                await self._channel.channel_ready()
        except TimeoutError:
            return False
        return True

    def start(
        self,
        method: str,
        request: Any,
        reply: Callable[[bytes], Any],
        timeout_s: float | None = None,
        package: str = "etcdserverpb",
        metadata: tuple[tuple[str, str], ...] | None = None,
    ) -> Any:
        """Start a call to `method`, such as "KV/Put". Return the call, which can be awaited or cancelled."""
        call = self._calls.get((method, reply))
        if call is None:
            call = self._calls[method, reply] = self._channel.unary_unary(
                f"/{package}.{method}",
                request_serializer=lambda message: (
                    message if isinstance(message, bytes) else message.SerializeToString()
                ),
                response_deserializer=reply,
            )
        if self.token:
            metadata = (*(metadata or ()), ("token", self.token))
        return call(request, timeout=timeout_s or self.timeout_s, metadata=metadata)

    async def _call[Reply: Message](
        self, method: str, request: Any, reply_type: type[Reply], timeout_s: float | None
    ) -> Reply:
        reply: Reply = await self.start(method, request, reply_type.FromString, timeout_s)
        return reply

    async def range(self, request: Any, timeout_s: float | None = None) -> rpc_pb2.RangeResponse:
        return await self._call("KV/Range", request, rpc_pb2.RangeResponse, timeout_s)

    async def put(self, request: Any, timeout_s: float | None = None) -> rpc_pb2.PutResponse:
        return await self._call("KV/Put", request, rpc_pb2.PutResponse, timeout_s)

    async def delete_range(self, request: Any, timeout_s: float | None = None) -> rpc_pb2.DeleteRangeResponse:
        return await self._call("KV/DeleteRange", request, rpc_pb2.DeleteRangeResponse, timeout_s)

    async def txn(self, request: Any, timeout_s: float | None = None) -> rpc_pb2.TxnResponse:
        return await self._call("KV/Txn", request, rpc_pb2.TxnResponse, timeout_s)

    async def status(self, timeout_s: float | None = None) -> rpc_pb2.StatusResponse:
        request = rpc_pb2.StatusRequest()
        return await self._call("Maintenance/Status", request, rpc_pb2.StatusResponse, timeout_s)

    async def hash_kv(self, revision: int, timeout_s: float | None = None) -> rpc_pb2.HashKVResponse:
        request = rpc_pb2.HashKVRequest(revision=revision)
        return await self._call("Maintenance/HashKV", request, rpc_pb2.HashKVResponse, timeout_s)

    async def read_all(self, *, revision: int = 0, serializable: bool = False) -> rpc_pb2.RangeResponse:
        request = rpc_pb2.RangeRequest(key=ALL, range_end=ALL, revision=revision, serializable=serializable)
        return await self.range(request)


async def record_outcome(operation: Operation, call: Awaitable[Any]) -> None:
    """Await the call that sends the request of `operation`, and record its outcome there."""
    try:
        reply = await call
    except grpc.aio.AioRpcError as error:
        _record_error(operation, error)
        return
    operation.return_ns = time.monotonic_ns()
    operation.outcome = "ok"
    operation.revision = reply.header.revision
    operation.result = result_from(reply, operation.request)


def _record_error(operation: Operation, error: grpc.aio.AioRpcError) -> None:
    """Record an error. If it reports a committed put, also set the outcome to `ok`."""
    applied_status = applied(error)
    operation.error = f"{error.code().name}: {error.details()} (applied: {applied_status})"
    match = _REVISION.search(error.details() or "") if applied_status == "yes" else None
    if match is not None and has_predictable_response(operation.request):
        operation.outcome, operation.revision, operation.result = "ok", int(match[1]), PutResult()
    elif is_certainly_not_applied(error) or isinstance(operation.request, Range):
        operation.outcome = "fail"
    else:
        operation.gave_up_ns = time.monotonic_ns()
        return
    operation.return_ns = time.monotonic_ns()


async def read_past_changes(rpc: Rpc, revisions: Sequence[int]) -> dict[int, dict[bytes, bytes | None]]:
    """Return the changes made at each revision, from the store's own history."""
    records = {}
    for revision in revisions:
        before, after = [
            {kv.key: kv for kv in (await rpc.read_all(revision=at)).kvs}
            for at in (max(revision - 1, 1), revision)
        ]
        changed: dict[bytes, bytes | None] = {key: None for key in before.keys() - after.keys()}
        changed.update((key, kv.value) for key, kv in after.items() if kv.mod_revision == revision)
        records[revision] = changed
    return records
