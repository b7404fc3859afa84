"""etcd's JSON gateway: its gRPC methods as `POST /v3/...` on the client port.

A request is converted to protobuf, and then takes the same path as one by gRPC. It ends when its client
leaves, so a wait for a lock or a watch lasts as long as the connection.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, aclosing, nullcontext
from http import HTTPStatus
from itertools import chain
from typing import Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from kvstore.errors import ApiError, Code, Trailers
from kvstore.server import gateway_json, gateway_parser
from kvstore.server.calls import AnyMethod, BidiMethod, Method, error_trailers
from kvstore.server.dispatch import answer, answer_bidi, answer_stream, why_unimplemented
from kvstore.server.gate import Gate
from kvstore.server.http1 import JSON, Answer, Answerer, Headers, Request, Stream

_SERVICES: Final = {
    "etcdserverpb.KV": {
        "kv/range": "Range",
        "kv/put": "Put",
        "kv/deleterange": "DeleteRange",
        "kv/txn": "Txn",
        "kv/compaction": "Compact",
    },
    "etcdserverpb.Watch": {"watch": "Watch"},
    "etcdserverpb.Lease": {
        "lease/grant": "LeaseGrant",
        "lease/keepalive": "LeaseKeepAlive",
        "lease/revoke": "LeaseRevoke",
        "lease/timetolive": "LeaseTimeToLive",
        "lease/leases": "LeaseLeases",
        "kv/lease/revoke": "LeaseRevoke",
        "kv/lease/timetolive": "LeaseTimeToLive",
        "kv/lease/leases": "LeaseLeases",
    },
    "etcdserverpb.Cluster": {
        "cluster/member/add": "MemberAdd",
        "cluster/member/remove": "MemberRemove",
        "cluster/member/update": "MemberUpdate",
        "cluster/member/list": "MemberList",
        "cluster/member/promote": "MemberPromote",
    },
    "etcdserverpb.Maintenance": {
        "maintenance/alarm": "Alarm",
        "maintenance/status": "Status",
        "maintenance/defragment": "Defragment",
        "maintenance/hash": "Hash",
        "maintenance/hashkv": "HashKV",
        "maintenance/snapshot": "Snapshot",
        "maintenance/transfer-leadership": "MoveLeader",
    },
    "etcdserverpb.Auth": {
        "auth/authenticate": "Authenticate",
        "auth/status": "AuthStatus",
        "auth/enable": "AuthEnable",
        "auth/disable": "AuthDisable",
        "auth/user/add": "UserAdd",
        "auth/user/get": "UserGet",
        "auth/user/list": "UserList",
        "auth/user/delete": "UserDelete",
        "auth/user/changepw": "UserChangePassword",
        "auth/user/grant": "UserGrantRole",
        "auth/user/revoke": "UserRevokeRole",
        "auth/role/add": "RoleAdd",
        "auth/role/get": "RoleGet",
        "auth/role/list": "RoleList",
        "auth/role/delete": "RoleDelete",
        "auth/role/grant": "RoleGrantPermission",
        "auth/role/revoke": "RoleRevokePermission",
    },
    "v3lockpb.Lock": {"lock/lock": "Lock", "lock/unlock": "Unlock"},
    "v3electionpb.Election": {
        "election/campaign": "Campaign",
        "election/proclaim": "Proclaim",
        "election/leader": "Leader",
        "election/observe": "Observe",
        "election/resign": "Resign",
    },
}
ROUTES: Final = {
    f"/{version}/{route}": f"/{service}/{method}"
    for version in ("v3", "v3beta")
    for service, methods in _SERVICES.items()
    for route, method in methods.items()
}
"""The gRPC path of each HTTP path."""

_STATUS: Final = {
    Code.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}
"""All other codes are 500."""

PARSED_IN_LOOP_BYTES_MAX: Final = 8 << 10
"""A larger body may take milliseconds to parse, so a thread does that."""
CHUNK_CHARACTERS: Final = 32 << 10
"""A large reply is sent in chunks of about this size. Other tasks run between them."""

_METADATA: Final = "grpc-metadata-"
_FROM_BROWSER: Final = "requests from web pages are refused: this one has an Origin header"


class JsonCall:
    """Implements `kvstore.Call`."""

    def __init__(self, headers: Headers) -> None:
        self.request_bytes = b""
        self.trailers: Trailers = ()
        self.sending = ExitStack()
        """Closed once the response has been sent."""
        self._metadata = [
            (name.removeprefix(_METADATA), value)
            for name, value in headers
            if name.startswith(_METADATA) or name == "authorization"
        ]

    def time_left_s(self) -> float | None:
        return None

    def metadata(self, key: str) -> str | None:
        return next((value for name, value in self._metadata if name == key), None)

    def common_name(self) -> None:
        """As in etcd, a request as JSON needs a token."""

    def metadata_under(self, prefix: str) -> list[tuple[str, str]]:
        return [(name, value) for name, value in self._metadata if name.startswith(prefix)]

    def set_trailers(self, trailers: Trailers) -> None:
        self.trailers = trailers

    def when_sent(self, callback: Callable[[], None]) -> None:
        self.sending.callback(callback)


class Gateway:
    def __init__(self, methods: Mapping[str, AnyMethod], gate: Gate, other_paths: Answerer) -> None:
        self._methods = methods
        self._gate = gate
        self._other_paths = other_paths

    async def answer(self, request: Request) -> Answer | None:
        """Implements `Answerer`."""
        path = ROUTES.get(request.path)
        if path is None:
            return await self._other_paths(request)
        if request.method != "POST":
            return Answer(HTTPStatus.METHOD_NOT_ALLOWED, "Method Not Allowed\n", headers=[("Allow", "POST")])
        if any(name == "origin" for name, _ in request.headers):  # any site can make a browser post here
            return _error(ApiError(Code.PERMISSION_DENIED, _FROM_BROWSER))
        if path not in self._methods:
            return _error(ApiError(Code.UNIMPLEMENTED, why_unimplemented(path)))
        assert request.stream is not None
        method, calls, call = self._methods[path], self._gate.calls[path], JsonCall(request.headers)
        response = _Response(request.stream, call)
        with calls, call.sending:
            try:
                return await self._serve(method, request.body, call, response)
            except asyncio.CancelledError:
                calls.fail(Code.CANCELLED)
                raise
            except ApiError as error:
                calls.fail(error.code)
                if not response.has_begun:
                    return _error(error, in_stream=response.is_stream)
                await request.stream.write(_error(error, in_stream=True).text)
                return None

    async def _serve(
        self, method: AnyMethod, body: bytes, call: JsonCall, response: _Response
    ) -> Answer | None:
        if len(body) <= PARSED_IN_LOOP_BYTES_MAX:
            requests = gateway_parser.parse(body, method.request_type)
        else:
            requests = await asyncio.to_thread(gateway_parser.parse, body, method.request_type)
        reply_type = _reply_type(method.path)
        if isinstance(method, BidiMethod):
            replies = answer_bidi(method, _each(requests), call)
        else:
            if len(requests) > 1:
                raise ApiError(Code.INVALID_ARGUMENT, "invalid JSON request: it must be a single object")
            call.request_bytes = b"".join(requests)
            if isinstance(method, Method):
                async with self._admitted(method):
                    reply = await answer(method, call)
                return await response.send_only(reply_type.FromString(reply))
            replies = answer_stream(method, call)
        response.is_stream = True
        async with aclosing(replies), self._admitted(method):
            async for reply in replies:
                await response.send(reply_type.FromString(reply))
        return None if response.has_begun else Answer(HTTPStatus.OK, "", JSON)

    def _admitted(self, method: AnyMethod) -> AbstractAsyncContextManager[None]:
        self._gate.admit()
        is_endless = isinstance(method, BidiMethod) or method.is_endless
        return self._gate.until_closed() if is_endless else nullcontext()


class _Response:
    """Sends replies as JSON."""

    def __init__(self, stream: Stream, call: JsonCall) -> None:
        self._stream = stream
        self._call = call
        self.is_stream = self.has_begun = False

    async def send_only(self, reply: Message) -> Answer | None:
        """Return the answer with the reply of a unary method, or send it in chunks if it is large."""
        if reply.ByteSize() <= gateway_json.WHOLE_BYTES_MAX:
            return self._answer("".join(gateway_json.pieces(reply)))
        await self._write(gateway_json.pieces(reply))
        return None

    async def send(self, reply: Message) -> None:
        """Send one reply of a stream, on a line of its own."""
        await self._write(chain(['{"result":'], gateway_json.pieces(reply), ["}\n"]))

    async def _write(self, pieces: Iterator[str]) -> None:
        if not self.has_begun:
            self.has_begun = True
            self._stream.begin(self._answer(""))
        chunk = ""
        for piece in pieces:
            if len(chunk) >= CHUNK_CHARACTERS:
                await self._stream.write(chunk)
                await asyncio.sleep(0)
                chunk = ""
            chunk += piece
        await self._stream.write(chunk)

    def _answer(self, text: str) -> Answer:
        return Answer(HTTPStatus.OK, text, JSON, _headers(self._call.trailers))


def _error(error: ApiError, *, in_stream: bool = False) -> Answer:
    """Return an error with the fields of etcd 3.5. In a stream it also has `code`, as from 3.6 on."""
    status = _STATUS.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    fields: dict[str, Any] = {"code": error.code, "message": error.message}
    if in_stream:
        older = {"grpc_code": error.code, "http_code": status, "http_status": status.phrase}
        fields = {"error": older | fields}
    else:
        fields = {"error": error.message} | fields
    text = json.dumps(fields, separators=(",", ":")) + "\n"
    return Answer(status, text, JSON, _headers(error_trailers(error)))


def _headers(trailers: Trailers) -> Headers:
    return [(f"Grpc-Trailer-{name.title()}", value) for name, value in trailers]


def _reply_type(path: str) -> type[Message]:
    method = descriptor_pool.Default().FindMethodByName(path[1:].replace("/", "."))
    return message_factory.GetMessageClass(method.output_type)


async def _each(requests: Sequence[bytes]) -> AsyncGenerator[bytes, None]:
    for request in requests:
        yield request
