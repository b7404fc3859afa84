"""One endpoint: its gRPC channel, connecting to it, and single calls.

Everything above relies on this distinction: `connect` sends no request, so a write that fails in it was
certainly not applied. `errors.classify` judges what fails in `call`.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from google.protobuf.message import Message

import ngrpc
from kvstore.client.acks import report_from
from kvstore.client.endpoints import TLS_PREFIX
from kvstore.client.errors import APPLIED_TRAILER, ClientError, Unavailable, classify
from kvstore.pb import ack_pb2, backup_pb2, cluster_pb2, rpc_pb2, session_pb2, storage_pb2
from kvstore.printable import printable

_RECONNECT_BACKOFF_MS_MAX = 500
"""grpcio's default is 120 s: a long-lived client would notice only after two minutes that a member is back.
"""

_KEEPALIVE_INTERVAL_MS = 10_000
_KEEPALIVE_TIMEOUT_MS = 5_000
"""etcd disconnects clients that ping more often than every 5 s (its --grpc-keepalive-min-time)."""

MESSAGE_BYTES_MAX = 2**31 - 1
"""As in etcd's Go client, by default the server alone decides how much a read may return, and which requests
are too large. A limit here would only hide its message."""


Response = TypeVar("Response", bound=Message)


class Deadline:
    """The deadline of a call that begins now. Errors quote the full timeout, which is what the user gave."""

    __slots__ = ("_clock", "_end_s", "limit_s")

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self._clock = asyncio.get_running_loop().time
        self._end_s = self._clock() + limit_s

    @property
    def left_s(self) -> float:
        """At least 0, with which a call fails at once."""
        return max(0.0, self._end_s - self._clock())


@dataclass(frozen=True, slots=True)
class Method(Generic[Response]):
    """A method, called by its path. It needs no generated stub."""

    path: str
    response_type: type[Response]
    is_write: bool
    """A write is retried only if it certainly was not applied."""


RANGE: Final = Method("/etcdserverpb.KV/Range", rpc_pb2.RangeResponse, False)
PUT: Final = Method("/etcdserverpb.KV/Put", rpc_pb2.PutResponse, True)
DELETE_RANGE: Final = Method("/etcdserverpb.KV/DeleteRange", rpc_pb2.DeleteRangeResponse, True)
TXN_WRITE: Final = Method("/etcdserverpb.KV/Txn", rpc_pb2.TxnResponse, True)
TXN_READ: Final = Method("/etcdserverpb.KV/Txn", rpc_pb2.TxnResponse, False)
COMPACT: Final = Method("/etcdserverpb.KV/Compact", rpc_pb2.CompactionResponse, True)
MEMBER_LIST: Final = Method("/etcdserverpb.Cluster/MemberList", rpc_pb2.MemberListResponse, False)
MEMBER_ADD: Final = Method("/etcdserverpb.Cluster/MemberAdd", rpc_pb2.MemberAddResponse, True)
MEMBER_REMOVE: Final = Method("/etcdserverpb.Cluster/MemberRemove", rpc_pb2.MemberRemoveResponse, True)
MEMBER_UPDATE: Final = Method("/etcdserverpb.Cluster/MemberUpdate", rpc_pb2.MemberUpdateResponse, True)
MEMBER_PROMOTE: Final = Method("/etcdserverpb.Cluster/MemberPromote", rpc_pb2.MemberPromoteResponse, True)
MEMBER_REPLACE: Final = Method("/quorumlogpb.Cluster/MemberReplace", cluster_pb2.MemberReplaceResponse, True)
STORAGE_UPGRADE: Final = Method("/quorumlogpb.Storage/Upgrade", storage_pb2.StorageUpgradeResponse, True)
ACK_SET: Final = Method("/quorumlogpb.Ack/Set", ack_pb2.AckSetResponse, True)
ACK_SET_LABELS: Final = Method("/quorumlogpb.Ack/SetLabels", ack_pb2.AckSetLabelsResponse, True)
ACK_GET: Final = Method("/quorumlogpb.Ack/Get", ack_pb2.AckGetResponse, False)
CONFIRM_WRITE: Final = Method("/quorumlogpb.Ack/ConfirmWrite", ack_pb2.ConfirmWriteResponse, False)
# Not writes: these requests are safe to retry.
MOVE_LEADER: Final = Method("/etcdserverpb.Maintenance/MoveLeader", rpc_pb2.MoveLeaderResponse, False)
DEFRAGMENT: Final = Method("/etcdserverpb.Maintenance/Defragment", rpc_pb2.DefragmentResponse, False)
STATUS: Final = Method("/etcdserverpb.Maintenance/Status", rpc_pb2.StatusResponse, False)
HASH_KV: Final = Method("/etcdserverpb.Maintenance/HashKV", rpc_pb2.HashKVResponse, False)
LEASE_GRANT: Final = Method("/etcdserverpb.Lease/LeaseGrant", rpc_pb2.LeaseGrantResponse, True)
LEASE_REVOKE: Final = Method("/etcdserverpb.Lease/LeaseRevoke", rpc_pb2.LeaseRevokeResponse, True)
LEASE_TIME_TO_LIVE: Final = Method(
    "/etcdserverpb.Lease/LeaseTimeToLive", rpc_pb2.LeaseTimeToLiveResponse, False
)
LEASE_LEASES: Final = Method("/etcdserverpb.Lease/LeaseLeases", rpc_pb2.LeaseLeasesResponse, False)
# A stream in each direction, which ends with the requests: one renewal works like a unary call.
LEASE_KEEP_ALIVE: Final = Method("/etcdserverpb.Lease/LeaseKeepAlive", rpc_pb2.LeaseKeepAliveResponse, False)
WATCH: Final = Method("/etcdserverpb.Watch/Watch", rpc_pb2.WatchResponse, False)
AUTHENTICATE: Final = Method("/etcdserverpb.Auth/Authenticate", rpc_pb2.AuthenticateResponse, False)
SNAPSHOT: Final = Method("/quorumlogpb.Maintenance/Snapshot", backup_pb2.SnapshotResponse, False)
SESSIONS_OPEN: Final = Method("/quorumlogpb.Sessions/Open", session_pb2.SessionsOpenResponse, False)
SESSIONS_ENABLE: Final = Method("/quorumlogpb.Sessions/Enable", session_pb2.SessionsEnableResponse, False)
IN_SESSION: Final[Mapping[str, Method[Any]]] = {
    each.path: Method(each.path.replace("etcdserverpb.KV", "quorumlogpb.Sessions"), each.response_type, True)
    for each in (PUT, DELETE_RANGE, TXN_WRITE)
}
"""By path: the same method for a write in a session."""

Metadata = Sequence[tuple[str, str]]

REQUIRE_LEADER: Final[Metadata] = (("hasleader", "true"),)
"""Makes the server answer "no leader" at once instead of letting the request wait for one. It checks before
it proposes anything, so the write certainly was not applied."""
REPAIR: Final[Metadata] = (("x-repair", "true"),)
"""Allows a write to change reserved keys (kvstore.server.reserved)."""
SPARED_TRAILER: Final = "quorumlog-spared"
"""Names the reserved prefix that a delete has left out."""
SESSION_KEY: Final = "quorumlog-session"
_STORED_TRAILER: Final = "quorumlog-stored"
_SLOW_TRAILER: Final = "quorumlog-slow"


class NoConnection(Unavailable):
    """No connection was made to this endpoint, so nothing was sent."""


class Connection:
    """A channel to one endpoint. It belongs to the event loop on which it was created."""

    def __init__(
        self,
        endpoint: str,
        connect_timeout_s: float,
        credentials: Any = None,
        response_bytes_max: int = MESSAGE_BYTES_MAX,
    ) -> None:
        """`credentials`: ngrpc.channel_credentials, for an endpoint with TLS."""
        self.endpoint = endpoint
        self._connect_timeout_s = connect_timeout_s
        self.has_failed = False
        """True if the last attempt to connect failed: worth trying after the others."""
        self.is_slow = False
        """True if the member's last response said that the others are much faster."""
        self._multicallables: dict[str, Any] = {}
        options = (
            # A web proxy cannot reach a cluster member. It would answer itself, and its 404 would look like
            # the member's answer.
            ("grpc.enable_http_proxy", 0),
            ("grpc.service_config_disable_resolution", 1),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.max_receive_message_length", response_bytes_max),
            ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
            ("grpc.initial_reconnect_backoff_ms", _RECONNECT_BACKOFF_MS_MAX // 5),
            ("grpc.max_reconnect_backoff_ms", _RECONNECT_BACKOFF_MS_MAX),
            # Despite its name, this is the timeout for one attempt.
            ("grpc.min_reconnect_backoff_ms", max(1, round(connect_timeout_s * 1000))),
            ("grpc.keepalive_time_ms", _KEEPALIVE_INTERVAL_MS),
            ("grpc.keepalive_timeout_ms", _KEEPALIVE_TIMEOUT_MS),
        )
        if endpoint.startswith(TLS_PREFIX):
            address = endpoint.removeprefix(TLS_PREFIX)
            self._channel = ngrpc.secure_channel(address, credentials, options)
        else:
            self._channel = ngrpc.insecure_channel(endpoint, options)

    async def connect(self, deadline: Deadline) -> None:
        """Return when the channel can carry a request.

        Waits until the deadline, at most the connect timeout. Raises NoConnection with the reason.
        """
        left_s = deadline.left_s
        if not left_s:
            raise self._no_connection("not tried: the timeout had expired")
        if self._channel.is_ready and not self.has_failed:
            return
        if self._connect_timeout_s < left_s:
            deadline = Deadline(self._connect_timeout_s)
        try:
            async with asyncio.timeout(deadline.left_s):
                await self._channel.channel_ready()
        except TimeoutError:
            reason = _no_answer(deadline)
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is refused: {error.verify_message}"
        except OSError as error:
            # Some of these errors have numbers of their own.
            is_known = error.errno is not None and not isinstance(error, socket.gaierror | ssl.SSLError)
            reason = _short_reason(os.strerror(error.errno) if is_known else str(error))  # type: ignore[arg-type]
            if reason == _CLOSED and self.endpoint.startswith(TLS_PREFIX):
                reason = "it closed the connection at once: it may want a certificate of its clients"
        else:
            self.has_failed = False
            return
        self.has_failed = True
        raise self._no_connection(reason) from None

    def _no_connection(self, reason: str) -> NoConnection:
        return NoConnection(reason, code="UNAVAILABLE", endpoint=self.endpoint)

    async def call(
        self,
        method: Method[Response],
        request: Message,
        deadline: Deadline,
        metadata: Metadata = (),
    ) -> Response:
        """Send one request and return the response. Raises ClientError.

        A cancelled call of a write may have been applied.
        """
        response, _ = await self._ask(method, request, deadline, metadata)
        return response

    async def call_with_trailers(
        self,
        method: Method[Response],
        request: Message,
        deadline: Deadline,
        metadata: Metadata = (),
    ) -> tuple[Response, dict[str, str]]:
        """Like `call`, and return the trailing metadata as well."""
        return await self._ask(method, request, deadline, metadata)

    async def _ask(
        self, method: Method[Response], request: Message, deadline: Deadline, metadata: Metadata
    ) -> tuple[Response, dict[str, str]]:
        call: Any = self._begin(method, request, deadline.left_s, metadata)
        try:
            response = await call
        except ngrpc.AioRpcError as error:
            raise self._error_from(error, method.is_write, deadline) from None
        trailers = _texts(await call.trailing_metadata())
        self.is_slow = _SLOW_TRAILER in trailers
        return response, trailers

    async def stream(
        self, method: Method[Response], request: Message, silence_s: float, metadata: Metadata = ()
    ) -> AsyncGenerator[Response, None]:
        """Send one request, and yield the responses until the server ends the stream successfully.

        Raises ClientError, also if nothing arrives for `silence_s`. The caller must close the generator.
        """
        multicallable = self._channel.unary_stream(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response_type.FromString,
        )
        call: Any = multicallable(request, metadata=tuple(metadata))
        try:
            while (response := await self._next(method, call, silence_s)) is not ngrpc.EOF:
                yield response
        finally:
            call.cancel()

    async def subscribe(
        self,
        method: Method[Response],
        request: Message,
        first_s: float,
        metadata: Metadata = (),
        more: AsyncIterator[Message] | None = None,
    ) -> AsyncGenerator[Response, None]:
        """Open an endless response stream with `request`, and yield the responses. Meanwhile send the further
        requests that `more` yields.

        Raises ClientError when the stream ends, and if the first response does not come within `first_s`.
        The caller must close the generator.
        """
        multicallable = self._channel.stream_stream(
            method.path,
            request_serializer=_serialize,
            response_deserializer=method.response_type.FromString,
        )
        call: Any = multicallable(metadata=tuple(metadata))
        limit_s: float | None = first_s
        sending = None

        async def send(messages: AsyncIterator[Message]) -> None:
            with suppress(ngrpc.AioRpcError, asyncio.InvalidStateError):  # the read reports the cause
                async for message in messages:
                    await call.write(message)

        try:
            with suppress(ngrpc.AioRpcError, asyncio.InvalidStateError):
                await call.write(request)
            if more is not None:
                sending = asyncio.create_task(send(more))
            while (response := await self._next(method, call, limit_s)) is not ngrpc.EOF:
                yield response
                limit_s = None
            raise Unavailable("the server ended the stream", code="UNAVAILABLE", endpoint=self.endpoint)
        finally:
            call.cancel()
            if sending is not None:
                sending.cancel()

    async def _next(self, method: Method[Response], call: Any, silence_s: float | None) -> Any:
        """Return the next response of a stream, or EOF. Raises ClientError."""
        try:
            async with asyncio.timeout(silence_s):
                return await call.read()
        except TimeoutError:
            raise Unavailable(
                "nothing came within the timeout", code="DEADLINE_EXCEEDED", endpoint=self.endpoint
            ) from None
        except ngrpc.AioRpcError as error:
            raise self._error_from(error, method.is_write) from None

    def _begin(self, method: Method[Response], request: Message, timeout_s: float, metadata: Metadata) -> Any:
        multicallable = self._multicallables.get(method.path)
        if multicallable is None:
            multicallable = self._multicallables[method.path] = self._channel.unary_unary(
                method.path,
                request_serializer=_serialize,
                response_deserializer=method.response_type.FromString,
            )
        return multicallable(request, timeout=timeout_s, metadata=tuple(metadata))

    def _error_from(
        self, error: ngrpc.AioRpcError, is_write: bool, deadline: Deadline | None = None
    ) -> ClientError:
        code, message = error.code().name, _one_line(error.details() or "")
        if message in ("", "Deadline Exceeded"):
            message = (
                _no_answer(deadline)
                if code == "DEADLINE_EXCEEDED"
                else f"the server gave the status {code} without a text"
            )
        trailers = _texts(error.trailing_metadata())
        found = classify(
            code,
            message,
            endpoint=self.endpoint,
            is_write=is_write,
            applied_trailer=trailers.get(APPLIED_TRAILER),
            ack=report_from(trailers),
        )
        found.is_stored = _STORED_TRAILER in trailers
        return found

    async def close(self) -> None:
        """Close the connection, and cancel every call in flight."""
        await self._channel.close(None)


def _no_answer(deadline: Deadline | None) -> str:
    return f"no answer within {deadline.limit_s:g} s" if deadline else "no answer within the timeout"


def _texts(trailing: Any) -> dict[str, str]:
    """Return metadata as texts. If a key occurs twice, the last one counts. (The type stubs do not treat it
    as pairs.)"""
    return {
        key: value if isinstance(value, str) else value.decode("ascii", "replace")
        for key, value in trailing or ()
    }


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()


_CLOSED: Final = "it closed the connection at once: no gRPC there, or TLS"
_REASONS: Final = (
    ("Connection refused", "connection refused"),
    ("http1.x", "no gRPC there: it answers in HTTP/1"),
    ("connection was closed", "no gRPC there: it answers in another protocol"),
    ("Failed parsing HTTP/2", "no gRPC there: it answers in another protocol"),
    ("Connection reset by peer", _CLOSED),
    ("closed the connection", _CLOSED),
    ("Socket closed", _CLOSED),
    ("No route to host", "no route to host"),
    ("Network is unreachable", "network is unreachable"),
    ("before receiving SETTINGS", "it accepts connections but does not answer"),
    ("Name or service not known", "no such host name"),
    ("lookup", "no such host name"),
    ("errors resolving", "no such host name"),
)
"""Parts of error messages, most specific first, and the explanation for the user."""


def _short_reason(details: str) -> str:
    for pattern, reason in _REASONS:
        if pattern in details:
            return reason
    return _one_line(details.rpartition("last error: ")[2]) or "no connection"


def _one_line(text: str) -> str:
    """Make text from the network printable: one line of limited length, with control characters escaped."""
    return printable(" ".join(text.split()))[:_TEXT_CHARACTERS_MAX]


_TEXT_CHARACTERS_MAX = 500
