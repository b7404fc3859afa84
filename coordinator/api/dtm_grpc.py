"""DTM's API over gRPC: the service `dtmgimp.Dtm`.

Each call is translated into the equivalent HTTP request, so it gets the same validation, roles, audit log and
ack policy, and completes even if its client disconnects. The HTTP status is mapped to a gRPC status, and the
response headers become trailers.

A gRPC client keeps one connection for its lifetime. A node whose store is unresponsive therefore tells the
client to reconnect, so that the load balancer can choose another node.
"""

import asyncio
import json
import logging
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn
from urllib.parse import quote, urlencode

from google.protobuf.message import DecodeError, Message

import ngrpc
from coordinator.api.answers import ID_TAKEN, InternalError, TooLarge, status_of
from coordinator.api.app import BODIES_BYTES_MAX, CONNECTIONS_MAX, Server
from coordinator.api.bodies import REQUEST_BYTES_MAX
from coordinator.api.dtm import BASE
from coordinator.api.fields import Fields, parse
from coordinator.api.messages import Handler, Request, Response, WaitLimit
from coordinator.errors import (
    AlreadyDecided,
    BadRequest,
    CoordinatorError,
    IdTaken,
    StoreUnavailable,
    TooMany,
)
from coordinator.pb import dtm_pb2 as pb
from coordinator.storage.encoding import encode
from coordinator.transaction import Status
from quorumlog._protocol import fingerprints
from quorumlog._protocol.payloads import write_payload
from quorumlog.cancellation import shield

logger = logging.getLogger(__name__)

SERVICE: Final = "dtmgimp.Dtm"
CALLS_MAX: Final = CONNECTIONS_MAX
"""The limit on calls in flight, including those whose clients disconnected. Over HTTP, each would hold a
connection."""

_APPLIED: Final = "quorumlog-applied"
_FINGERPRINT: Final = "quorumlog-fingerprint"
_CODES: Final = {
    400: "INVALID_ARGUMENT",
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    409: "ALREADY_EXISTS",
    413: "RESOURCE_EXHAUSTED",
    423: "UNAVAILABLE",
    425: "FAILED_PRECONDITION",
    429: "RESOURCE_EXHAUSTED",
    503: "UNAVAILABLE",
}
"""gRPC codes by HTTP status. DTM's clients read ABORTED as "failed" and FAILED_PRECONDITION as "still
running", so no other error may use them. A 409 is ABORTED only if the transaction has failed (`_fail`)."""


# --- requests -----------------------------------------------------------------------------------------------


def _transaction(message: pb.Transaction) -> dict[str, Any]:
    steps = Fields({"steps": parse(message.steps or "null", "steps")}, "").items("steps")
    urls = dict(enumerate(step.values() if isinstance(step, dict) else () for step in steps))
    fields: dict[str, Any] = {
        "gid": message.gid,
        "trans_type": message.trans_type,
        "protocol": "grpc",
        "steps": steps,
        "payloads": [
            _payload(data, urls.get(position, ())) for position, data in enumerate(message.payloads)
        ],
        "custom_data": message.custom_data,
        "query_prepared": message.query_prepared,
        "req_extra": dict(message.req_extra),
        "rollback_reason": message.rollback_reason,
    }
    for option, value in message.options.ListFields():
        if isinstance(value, int):
            fields[option.name] = value
        else:
            fields[option.name] = dict(value) if isinstance(value, Mapping) else list(value)
    return fields


def _branch(message: pb.Branch) -> dict[str, Any]:
    if message.trans_type == "workflow":
        data: object = message.data.decode("utf-8", "surrogateescape")
    else:
        data = _payload(message.data, message.fields.values())
    ids = {"gid": message.gid, "trans_type": message.trans_type, "branch_id": message.branch_id}
    return {"op": message.op, **message.fields, **ids, "data": data}


def _payload(data: bytes, urls: Iterable[object]) -> object:
    """Return a payload as JSON. UTF-8 that goes only to HTTP URLs stays text, so `$result` works in it."""
    if all(not url or str(url).lower().startswith(("http://", "https://")) for url in urls):
        with suppress(UnicodeDecodeError):
            return data.decode()
    return write_payload(data)


def _fingerprint(gid: str, headers: Mapping[str, str]) -> dict[str, str]:
    """Return the field for the fingerprint in the metadata, if there is one. DTM's messages lack it."""
    if _FINGERPRINT not in headers:
        return {}
    if not headers[_FINGERPRINT]:
        raise BadRequest(f"the {_FINGERPRINT} metadata is empty: omit it if there is no fingerprint")
    return {fingerprints.FIELD: fingerprints.hash_fingerprint(gid, headers[_FINGERPRINT])}


def _post(name: str) -> Callable[[Any], Request]:
    return lambda _: Request("POST", f"{BASE}/{name}")


def _subscription(name: str, message: pb.Subscription) -> Request:
    query = urlencode({"topic": message.topic, "url": message.url, "remark": message.remark})
    return Request("GET", f"{BASE}/{name}", query)


def _topic_deletion(message: pb.Subscription) -> Request:
    if not message.topic:
        raise BadRequest("topic is missing")
    return Request("DELETE", f"{BASE}/topic/{quote(message.topic, safe='')}")


# --- responses ----------------------------------------------------------------------------------------------


def _gid(fields: Mapping[str, Any]) -> Message:
    return pb.Gid(gid=fields["gid"])


def _progresses(fields: Mapping[str, Any]) -> Message:
    steps = [step | {"bin_data": b64decode(step["bin_data"])} for step in fields["progresses"]]
    return pb.Progresses(transaction=fields["transaction"], progresses=steps)


class _Method(NamedTuple):
    request_type: type[Message]
    head: Callable[[Any], Request]
    """Returns the HTTP request, without headers and body."""
    body: Callable[[Any], dict[str, Any]] | None = None
    response: Callable[[Mapping[str, Any]], Message] | None = None
    """Converts the JSON of a success. None if the response is empty."""


_METHODS: Final = {
    "NewGid": _Method(pb.Gid, lambda _: Request("GET", f"{BASE}/newGid"), None, _gid),
    "Prepare": _Method(pb.Transaction, _post("prepare"), _transaction),
    "Submit": _Method(pb.Transaction, _post("submit"), _transaction),
    "Abort": _Method(pb.Transaction, _post("abort"), _transaction),
    "RegisterBranch": _Method(pb.Branch, _post("registerBranch"), _branch),
    "PrepareWorkflow": _Method(pb.Transaction, _post("prepareWorkflow"), _transaction, _progresses),
    "Subscribe": _Method(pb.Subscription, partial(_subscription, "subscribe")),
    "Unsubscribe": _Method(pb.Subscription, partial(_subscription, "unsubscribe")),
    "DeleteTopic": _Method(pb.Subscription, _topic_deletion),
}


class GrpcServer:
    """Adds gRPC to the HTTP server's ports. The instance is an asyncio protocol factory."""

    def __init__(self, http: Server) -> None:
        self._http = http
        self._running: dict[asyncio.Task[Response], WaitLimit] = {}
        self._is_closing = False
        methods = {
            name: ngrpc.unary_unary_rpc_method_handler(partial(self._serve, method))
            for name, method in _METHODS.items()
        }
        self._server = ngrpc.server(
            handlers=[ngrpc.method_handlers_generic_handler(SERVICE, methods)],
            options=[
                ("grpc.max_receive_message_length", REQUEST_BYTES_MAX),
                ("ngrpc.max_connections", CONNECTIONS_MAX),
                # A connection's protocol is unknown until its first request, for which HTTP waits this long.
                ("grpc.server_handshake_timeout_ms", int(http.settings.idle_s_max * 1000)),
            ],
            http1=http,
            refusal_metadata=((_APPLIED, "no"),),
        )

    def __call__(self) -> asyncio.Protocol:
        return self._server.make_protocol()

    async def start(self) -> None:
        await self._server.start()

    async def close(self, timeout_s: float) -> None:
        """Close all connections of both protocols. Requests in flight get `timeout_s` to finish, and calls
        that wait for a result return immediately."""
        self._is_closing = True
        for wait_limit in self._running.values():
            wait_limit.end()
        await asyncio.gather(self._server.stop(timeout_s), self._http.close(timeout_s))
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    async def _serve(self, method: _Method, data: bytes, context: ngrpc.ServerContext) -> bytes:
        try:
            request, handler = self._admit(method, data, context)
        except CoordinatorError as error:
            await _fail(context, error, {})
        request.wait_limit = wait_limit = WaitLimit()
        if self._is_closing:
            wait_limit.end()
        task = asyncio.create_task(self._execute(request, handler, context))
        self._running[task] = wait_limit
        self._http.bodies_bytes += len(request.body)
        task.add_done_callback(partial(self._release, len(request.body)))
        try:
            response = await shield(task)
        finally:
            wait_limit.end()
        if request.failure is not None:
            await _fail(context, request.failure, response.headers)
        assert response.status == 200, "these routes raise their errors, or set `failure`"
        if response.headers:
            context.set_trailing_metadata(tuple(response.headers.items()))
        if method.response is None:
            return b""
        assert isinstance(response.body, bytes)
        return method.response(json.loads(response.body)).SerializeToString()

    def _admit(self, method: _Method, data: bytes, context: ngrpc.ServerContext) -> tuple[Request, Handler]:
        """Return the HTTP request for a call, and its handler. Raises CoordinatorError."""
        try:
            message = method.request_type.FromString(data)
        except DecodeError:
            raise BadRequest("the request is not the protobuf message that this method takes") from None
        request = method.head(message)
        _copy_call_metadata(request, context)
        handler = self._http.begin(request)
        if len(self._running) >= CALLS_MAX or self._http.bodies_bytes + len(data) > BODIES_BYTES_MAX:
            raise TooMany("too many requests are in progress")
        if method.body is not None:
            fields = method.body(message)
            fields |= _fingerprint(fields["gid"], request.headers)
            request.fields, request.body = Fields(fields, ""), encode(fields)
            if len(request.body) > REQUEST_BYTES_MAX:  # the store holds it in roughly this form
                raise TooLarge(f"the request exceeds {REQUEST_BYTES_MAX} bytes as JSON with base64 payloads")
        return request, handler

    async def _execute(self, request: Request, handler: Handler, context: ngrpc.ServerContext) -> Response:
        """Return the response. If the request has failed, also set its `failure`."""
        try:
            return await handler(request)
        except CoordinatorError as error:
            request.failure = error
            if isinstance(error, StoreUnavailable):  # even if the call's deadline has passed
                ngrpc.send_away(context)
        except Exception:
            logger.exception("internal error while handling %s %s", request.method, request.path)
            request.failure = InternalError("internal error: see the log of this node")
        return Response(b"", status_of(request.failure))

    def _release(self, body_bytes: int, task: asyncio.Task[Response]) -> None:
        del self._running[task]
        self._http.bodies_bytes -= body_bytes


def _copy_call_metadata(request: Request, context: ngrpc.ServerContext) -> None:
    headers: dict[str, str] = {}
    repeated = []
    for name, value in context.invocation_metadata() or ():
        if isinstance(value, str) and name in headers:
            repeated.append((name, value))
        elif isinstance(value, str):
            headers[name] = value
    request.headers, request.repeated_headers = headers, repeated
    request.is_tls = bool(context.auth_context())  # gRPC reveals TLS only by a client's certificate
    request.remote = context.peer().partition(":")[2].rpartition(":")[0].strip("[]")  # of ipv4:HOST:PORT


async def _fail(
    context: ngrpc.ServerContext, error: CoordinatorError, trailers: Mapping[str, str]
) -> NoReturn:
    """Abort a call with an error's status. The trailers carry the error's machine-readable fields."""
    code = _CODES.get(status_of(error), "INTERNAL")
    details: dict[str, str] = {_APPLIED: error.applied}
    if isinstance(error, IdTaken):
        details["quorumlog-reason"] = ID_TAKEN
    if isinstance(error, AlreadyDecided):
        details["quorumlog-status"] = str(error.outcome.status)
        details["quorumlog-may-be-committed"] = "true" if error.outcome.may_be_committed else "false"
        if error.outcome.is_stopped:
            details["quorumlog-stopped"] = "true"
        if error.outcome.status in (Status.ABORTING, Status.FAILED):
            code = "ABORTED"
    await context.abort(ngrpc.StatusCode[code], str(error), (*trailers.items(), *details.items()))
