"""etcd's JSON gateway: its gRPC methods as `POST /v3/...` on the client port.

A request is converted to protobuf and then takes the same path as a gRPC request. It is cancelled when its
client disconnects, so a lock wait or a watch lasts as long as the connection.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, aclosing, nullcontext
from http import HTTPStatus
from itertools import count
from typing import Any, Final

from google.protobuf import message_factory
from google.protobuf.message import Message

from kvstore.errors import ApiError, Code, Trailers
from kvstore.pb.pool import POOL
from kvstore.server.ports import gateway_json
from kvstore.server.ports.gate import Gate
from kvstore.server.ports.http import Handler
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Method, error_trailers
from kvstore.server.requests.dispatch import answer, answer_bidi, answer_stream, unimplemented_message
from ngrpc.http_server.messages import Request, Response, text_response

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
"""Maps each HTTP path to its gRPC path."""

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
"""All other codes map to 500."""

INLINE_PARSE_BYTES_MAX: Final = 8 << 10
"""A larger body may take milliseconds to parse, so it is parsed in a thread."""
PART_BYTES: Final = 64 << 10
"""A large reply is converted in parts of about this size. Other tasks run between them."""

_METADATA: Final = "grpc-metadata-"
_FROM_BROWSER: Final = "requests from web pages are refused, and this request has an Origin header"


class JsonCall:
    """A JSON request, as the services see it. Implements `kvstore.server.Call`."""

    is_json = True

    def __init__(self, request: Request) -> None:
        self.request_bytes = b""
        self.trailers: Trailers = ()
        self.is_stream = False
        """Whether errors use the streaming format."""
        self.sending = ExitStack()
        """Closed once the response has been sent."""
        self._metadata = [
            (name.removeprefix(_METADATA), value)
            for name, value in (*request.headers.items(), *request.repeated_headers)
            if name.startswith(_METADATA) or name == "authorization"
        ]

    def time_left_s(self) -> float | None:
        return None

    def metadata(self, key: str) -> str | None:
        return next((value for name, value in self._metadata if name == key), None)

    def common_name(self) -> None:
        """Return None: as in etcd, a JSON request needs a token, regardless of its certificate."""

    def metadata_under(self, prefix: str) -> list[tuple[str, str]]:
        return [(name, value) for name, value in self._metadata if name.startswith(prefix)]

    def set_trailers(self, trailers: Trailers) -> None:
        self.trailers = trailers

    def when_sent(self, callback: Callable[[], None]) -> None:
        self.sending.callback(callback)


class Gateway:
    """Routes HTTP requests to gRPC methods, and passes unknown paths to `other_paths`."""

    def __init__(self, methods: Mapping[str, AnyMethod], gate: Gate, other_paths: Handler) -> None:
        self._methods = methods
        self._gate = gate
        self._other_paths = other_paths

    async def answer(self, request: Request) -> Response:
        path = ROUTES.get(request.path)
        if path is None:
            return await self._other_paths(request)
        if request.method != "POST":
            return text_response(HTTPStatus.METHOD_NOT_ALLOWED, "Method Not Allowed\n", Allow="POST")
        if "origin" in request.headers:  # any site can make a browser post here
            return _error_response(ApiError(Code.PERMISSION_DENIED, _FROM_BROWSER))
        if path not in self._methods:
            return _error_response(ApiError(Code.UNIMPLEMENTED, unimplemented_message(path)))
        call = JsonCall(request)
        chunks = self._serve_and_count(self._methods[path], request.body, call)
        try:
            full_body = await anext(chunks, None)
        except ApiError as error:
            return _error_response(error, in_stream=call.is_stream)
        if full_body:
            await chunks.aclose()
        return Response(full_body or chunks, headers=_headers(call.trailers))

    async def _serve_and_count(self, method: AnyMethod, body: bytes, call: JsonCall) -> AsyncGenerator[bytes]:
        """Yield the chunks from `_serve`, and count the call. A late error is sent as the last line."""
        calls, has_started = self._gate.calls[method.path], False
        with calls, call.sending:
            try:
                async with aclosing(await self._serve(method, body, call)) as chunks:
                    async for chunk in chunks:
                        has_started = True
                        yield chunk
            except asyncio.CancelledError, GeneratorExit:
                if call.is_stream or not has_started:
                    calls.fail(Code.CANCELLED)
                raise
            except ApiError as error:
                calls.fail(error.code)
                if not has_started:
                    raise
                yield _error_body(error, in_stream=True)

    async def _serve(self, method: AnyMethod, body: bytes, call: JsonCall) -> AsyncGenerator[bytes]:
        """Admit a request and return a generator. Once the first reply is ready, the generator yields either
        the whole response body, or b"" followed by the chunks. Both may raise ApiError."""
        if len(body) <= INLINE_PARSE_BYTES_MAX:
            requests = gateway_json.parse(body, method.request_type)
        else:
            requests = await asyncio.to_thread(gateway_json.parse, body, method.request_type)
        if not isinstance(method, BidiMethod):
            if len(requests) > 1:
                raise ApiError(Code.INVALID_ARGUMENT, "invalid JSON request: it must be a single object")
            call.request_bytes = b"".join(requests)
        call.is_stream = not isinstance(method, Method)
        self._gate.admit(method)
        if isinstance(method, Method):
            return self._unary(method, call)
        if isinstance(method, BidiMethod):
            return self._stream(method, answer_bidi(method, _iter_requests(requests), call))
        return self._stream(method, answer_stream(method, call))

    async def _unary(self, method: Method, call: JsonCall) -> AsyncGenerator[bytes]:
        async with self._shutdown_scope(method):
            reply = await answer(method, call)
        is_small, pieces = len(reply) <= gateway_json.WHOLE_BYTES_MAX, _json_pieces(method, reply)
        del reply  # it may be large, and the client may be slow
        if is_small:
            yield b"".join(pieces)
            return
        yield b""
        async for part in _coalesce(pieces):
            yield part

    async def _stream(self, method: AnyMethod, replies: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """Yield each reply as one line and one HTTP chunk, as etcd does: some clients parse chunks, not
        lines."""
        async with aclosing(replies):
            for number in count():
                async with self._shutdown_scope(method):  # not around a yield: it would cancel the consumer
                    reply = await anext(replies, None)
                if reply is None:
                    return
                if number == 0:
                    yield b""
                parts = [part async for part in _coalesce(_json_pieces(method, reply))]
                yield b"".join([b'{"result":', *parts, b"}\n"])

    def _shutdown_scope(self, method: AnyMethod) -> AbstractAsyncContextManager[None]:
        is_endless = isinstance(method, BidiMethod) or method.is_endless
        return self._gate.until_closed() if is_endless else nullcontext()


def _json_pieces(method: AnyMethod, reply: bytes) -> Iterator[bytes]:
    return gateway_json.pieces(_reply_type(method.path).FromString(reply), len(reply))


async def _coalesce(pieces: Iterator[bytes]) -> AsyncGenerator[bytes]:
    """Join the pieces of a reply into parts, and let other tasks run in between."""
    part = bytearray()
    for piece in pieces:
        if len(part) >= PART_BYTES:
            yield bytes(part)
            await asyncio.sleep(0)
            part.clear()
        part += piece
    yield bytes(part)


def _error_response(error: ApiError, *, in_stream: bool = False) -> Response:
    body = _error_body(error, in_stream=in_stream)
    return Response(body, _http_status(error), headers=_headers(error_trailers(error)))


def _error_body(error: ApiError, *, in_stream: bool) -> bytes:
    """Serialize an error with etcd 3.5's fields. In a stream it also has `code`, as in 3.6 and later."""
    fields: dict[str, Any] = {"code": error.code, "message": error.message}
    if in_stream:
        status = _http_status(error)
        legacy = {"grpc_code": error.code, "http_code": status, "http_status": status.phrase}
        fields = {"error": legacy | fields}
    else:
        fields = {"error": error.message} | fields
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


def _http_status(error: ApiError) -> HTTPStatus:
    return _STATUS.get(error.code, HTTPStatus.INTERNAL_SERVER_ERROR)


def _headers(trailers: Trailers) -> dict[str, str]:
    return {f"Grpc-Trailer-{name.title()}": value for name, value in trailers}


def _reply_type(path: str) -> type[Message]:
    method = POOL.FindMethodByName(path[1:].replace("/", "."))
    return message_factory.GetMessageClass(method.output_type)


async def _iter_requests(requests: Sequence[bytes]) -> AsyncGenerator[bytes]:
    """Yield the requests of a stream, and let other tasks run between them. A body may have thousands."""
    for request in requests:
        yield request
        await asyncio.sleep(0)
