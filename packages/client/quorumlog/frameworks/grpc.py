"""Participants and check-backs for grpcio, with or without asyncio.

The barrier records a method's response as a base64 JSON string. A duplicate gets those bytes, and a call
without a recorded response gets an empty message. The response type is unknown here, so both are sent as the
unknown fields of an `Empty`, which protobuf serializes unchanged.

A signature covers the method's path and raw request. A method sees neither, so an interceptor supplies them.

grpc.aio cancels a method when its call times out. Work that is slower than the timeout would be rolled back
on every attempt, so it runs in a separate task that outlives the call.
"""

import asyncio
import inspect
import json
import logging
from base64 import b64decode
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NoReturn

from .._protocol.grpc_calls import from_metadata
from .._protocol.missing_records import IfNoRecord
from .._protocol.payloads import as_text
from .._protocol.signing import Secrets, VerifiedQuery, needs_verification, reject
from ..barrier import REQUIRE_TRY
from ..databases import Source
from ..errors import NotVerified, Refused
from ..responses import Response, answer_call, answer_check_back, unauthorized
from .calls import Call, check_settings, copy_names

logger = logging.getLogger(__name__)

DETAILS_CHARACTERS_MAX: Final = 600
"""Clients accept 8 KiB of trailers, in which a character takes up to twelve bytes."""

_CODES: Final = {400: "INVALID_ARGUMENT", 401: "UNAUTHENTICATED", 404: "NOT_FOUND", 409: "ABORTED"}
"""The gRPC code for each HTTP status. Any other is UNAVAILABLE."""
_SIGNATURE: Final = "webhook-signature"
_RECEIVED: Final[ContextVar[tuple[str, bytes]]] = ContextVar("received")
"""The path and raw request of the signed call being handled."""
_RUNNING_TASKS: Final[set[asyncio.Task[Response]]] = set()
"""The running tasks of `async def` methods, across all event loops."""


def grpc_participant(
    connect: Source,
    *,
    signing_secret: Secrets = None,
    require_try: bool = True,
    if_no_record: IfNoRecord = "ask",
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that turns a unary method of a grpcio servicer into a participant.

        class Stock(StockServicer):
            @grpc_participant(connect)
            def Take(self, cursor, request, context): ...

    Before the request, the method receives a cursor, connection or session in an open transaction. It must
    neither commit nor roll back. It returns a response of up to 48,000 bytes, or None for an empty one. Raise
    `Refused` to reject the work (ABORTED); after any other exception the coordinator retries. Idempotency
    comes from a `Barrier`, so call `create_table` first. The method runs to completion even if the call times
    out or is cancelled, and the retry then gets the recorded response.

    Args:
        connect: The service's database: a function that opens a connection, such as
            `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg pool;
            or `django.db.connection`. For an asynchronous database, use `async def` and `grpc.aio`; otherwise
            the method runs in a thread, on either kind of server.
        signing_secret: One or more secrets for verifying calls. Unverified calls get UNAUTHENTICATED.
            Requires `grpc_signature_interceptor` on the server. Defaults to the environment variable
            QUORUMLOG_SIGNING_SECRET, if it is set.
        require_try: Whether a TCC confirm is refused without its try, as it is by default. Pass False if the
            try has no barrier in the same database.
        if_no_record: What a compensation does if its action has succeeded, but has no record in this
            database: "ask" an operator, which is the default, "run" or "skip". See `Barrier.call`.

    Raises:
        TypeError: `connect` cannot give each call its own connection.
        ValueError: A secret is empty or malformed, or `if_no_record` is invalid.
    """
    check_settings(connect, signing_secret, if_no_record)

    def decorate(work: Callable[..., Any]) -> Callable[..., Any]:
        invoke = partial(_Invocation, work, require_try=require_try, if_no_record=if_no_record)
        method = _method(invoke, connect, signing_secret, inspect.iscoroutinefunction(work))
        copy_names(work, method)
        return method

    return decorate


def grpc_check_back(
    connect: Source, *, asynchronous: bool = False, signing_secret: Secrets = None
) -> Callable[..., Any]:
    """Return a method for a grpcio servicer that answers check-backs.

        class Shop(ShopServicer):
            CheckBack = grpc_check_back(connect)

    Use it as the `check_back` of a `Message` or saga step. It uses the barrier table to report whether the
    local transaction committed, or the outcome of an earlier call. Its request and response are empty.

    Args:
        connect, signing_secret: As for `grpc_participant`.
        asynchronous: Return an `async def` method for `grpc.aio`, as an asynchronous database requires. Off
            by default.

    Raises:
        TypeError: `connect` cannot give each call its own connection.
        ValueError: A secret is empty or malformed.
    """
    check_settings(connect, signing_secret)
    return _method(partial(_Invocation, None), connect, signing_secret, asynchronous)


def grpc_signature_interceptor() -> Any:
    """Return the interceptor that a `grpc` or `grpc.aio` server needs to verify signed calls.

        server = grpc.server(threads, interceptors=[grpc_signature_interceptor()])

    It gives `grpc_participant` and `grpc_check_back` the bytes that were signed, and rejects nothing itself.
    """
    import grpc.aio

    class Interceptor(grpc.ServerInterceptor, grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
        def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
            handler = continuation(handler_call_details)
            if not inspect.isawaitable(handler):
                return _capture_raw_request(handler, handler_call_details)

            async def intercept() -> Any:
                return _capture_raw_request(await handler, handler_call_details)

            return intercept()

    return Interceptor()


async def grpc_stop(server: Any, grace_s: float) -> None:
    """Stop a `grpc.aio` server, and wait for the work of participants and check-backs.

    `server.stop` waits only for open calls, not for work whose call timed out. Work that is still running
    when this returns is rolled back when the program exits, and the coordinator retries it.

    Args:
        server: A `grpc.aio` server.
        grace_s: The maximum total wait for calls and work.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + grace_s
    await server.stop(grace_s)
    if running := [task for task in _RUNNING_TASKS.copy() if task.get_loop() is loop]:
        await asyncio.wait(running, timeout=deadline_s - loop.time())


def _capture_raw_request(handler: Any, details: Any) -> Any:
    """Return a handler for one call, which sets `_RECEIVED` while it runs."""
    import grpc

    is_signed = any(name == _SIGNATURE for name, _ in details.invocation_metadata or ())
    if not (is_signed and handler and handler.unary_unary):
        return handler
    received = details.method, b""

    def deserialize(data: bytes) -> Any:
        nonlocal received
        received = details.method, data
        return handler.request_deserializer(data) if handler.request_deserializer else data

    def handle(request: Any, context: Any) -> Any:
        token = _RECEIVED.set(received)
        try:
            return handler.unary_unary(request, context)
        finally:
            _RECEIVED.reset(token)  # the thread is reused for other calls

    async def handle_on_loop(request: Any, context: Any) -> Any:
        _RECEIVED.set(received)  # each call has its own task
        return await handler.unary_unary(request, context)

    behaviour = handle_on_loop if inspect.iscoroutinefunction(handler.unary_unary) else handle
    return grpc.unary_unary_rpc_method_handler(behaviour, deserialize, handler.response_serializer)


def _method(
    invoke: Callable[..., _Invocation], connect: Source, secrets: Secrets, is_async: bool
) -> Callable[..., Any]:
    """Return a servicer's method. `invoke` wraps the arguments of each call."""

    def method(*args: Any) -> Any:
        invocation = invoke(*args)
        try:
            return invocation.finish(invocation.call(secrets).respond(invocation.answer, connect, secrets))
        except (_Aborted, NotVerified) as error:
            return invocation.fail(error)

    async def method_on_loop(*args: Any) -> Any:
        invocation = invoke(*args)
        try:
            responding = invocation.call(secrets).respond_on_loop(invocation.answer, connect, secrets)
            return invocation.finish(await _run_shielded(responding))
        except (_Aborted, NotVerified) as error:
            return invocation.fail(error)

    return method_on_loop if is_async else method


async def _run_shielded(responding: Coroutine[Any, Any, Response]) -> Response:
    task = asyncio.create_task(responding)
    _RUNNING_TASKS.add(task)
    task.add_done_callback(_RUNNING_TASKS.discard)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_failure)
        raise
    return task.result()


def _log_failure(task: asyncio.Task[Response]) -> None:
    if not task.cancelled() and (error := task.exception()) and not isinstance(error, _Aborted):
        logger.error("a gRPC method failed after its call had ended", exc_info=error)


class _Aborted(Exception):
    """The work set a status other than OK or ABORTED. The arguments are the code and message."""


class _Context:
    """The context passed to the work. It defers any status until the barrier has recorded the outcome, so
    that work that reports an error is never committed."""

    def __init__(self, context: Any) -> None:
        self._context = context
        self._code: Any = None
        self._details = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def set_code(self, code: Any) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        if trailing_metadata:
            self._context.set_trailing_metadata(trailing_metadata)
        self._code, self._details = code, details or self._details  # in case the work catches the exception
        if code.name == "ABORTED":
            raise Refused(self._details)
        raise _Aborted("UNKNOWN" if code.name == "OK" else code.name, self._details)

    def abort_with_status(self, status: Any) -> NoReturn:
        self.abort(status.code, status.details, status.trailing_metadata)

    def raise_for_status(self) -> None:
        if self._code is not None and self._code.name != "OK":
            self.abort(self._code)


class _Invocation:
    """One gRPC call, adapted to the HTTP-style `Call` and `Response`."""

    def __init__(
        self,
        work: Callable[..., Any] | None,
        *args: Any,
        require_try: bool = True,
        if_no_record: IfNoRecord = "ask",
    ) -> None:
        """Wrap a call. `args` are the servicer, if there is one, the request, and the context. Without
        `work`, the call is a check-back."""
        self._work = work
        self._requires_try = require_try
        self._if_no_record = if_no_record
        *self._servicer, self._request, self._context = args
        self._responses: dict[str, Any] = {}
        """The responses returned by the work, keyed by their recorded form."""

    def call(self, secrets: Secrets) -> Call:
        """Return the equivalent HTTP call. Raises NotVerified."""
        query: Mapping[str, Any]
        query, headers = from_metadata(self._context.invocation_metadata() or ())
        path, data = _RECEIVED.get(("", b""))
        if not path and _SIGNATURE in headers and needs_verification(query, secrets):
            query = reject(query, "this service has a signing secret, but no grpc_signature_interceptor()")
        return Call(query, data, lambda: ("POST", path, "", headers))

    def answer(self, call: Call, connect: Source) -> Any:
        """Return the `Response`, or an awaitable of it."""
        if self._work is None:
            return answer_check_back(connect, call.query)
        query = call.query if self._requires_try else VerifiedQuery({**call.query, REQUIRE_TRY: "0"})
        return answer_call(connect, self._run, query, b"", if_no_record=self._if_no_record)

    def _run(self, handle: Any, _: Any) -> Any:
        assert self._work is not None
        context = _Context(self._context)
        response = self._work(*self._servicer, handle, self._request, context)
        if not inspect.isawaitable(response):
            return self._record(response, context)

        async def finish() -> str:
            return self._record(await response, context)

        return finish()

    def _record(self, response: Any, context: _Context) -> str:
        context.raise_for_status()
        if response is None:
            return ""
        if not hasattr(response, "SerializeToString"):
            raise TypeError(f"a gRPC participant returns a message or None, not {type(response).__name__}")
        recorded = as_text(response.SerializeToString())
        self._responses[recorded] = response
        return recorded

    def finish(self, response: Response) -> Any:
        """Set the status that corresponds to an HTTP response, and return the message to send."""
        content = json.loads(response.body)
        if response.status != 200:
            return self._set_error(_CODES.get(response.status, "UNAVAILABLE"), str(content["message"]))
        recorded = content if self._work and content else ""
        return self._responses[recorded] if recorded in self._responses else _message(b64decode(recorded))

    def fail(self, error: _Aborted | NotVerified) -> Any:
        return (
            self._set_error(*error.args) if isinstance(error, _Aborted) else self.finish(unauthorized(error))
        )

    def _set_error(self, code: str, details: str) -> Any:
        import grpc

        if (code, details) == ("ABORTED", "ONGOING"):  # callers would read this as still running
            details += "."
        # Avoid `abort`, which returns instead of raising in a grpc.aio thread.
        self._context.set_code(grpc.StatusCode[code])
        self._context.set_details(details[:DETAILS_CHARACTERS_MAX])
        return _message(b"")


def _message(data: bytes) -> Any:
    from google.protobuf.empty_pb2 import Empty

    return Empty.FromString(data)
