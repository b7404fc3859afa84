"""Participants, check-backs and reservations for FastAPI and Starlette."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

from .._protocol.answers import BARRIER_HEADERS
from .._protocol.missing_records import IfNoRecord
from .._protocol.signing import Secrets, configured_keys, verify_call
from ..databases import Source
from ..databases.prepared import Unsupported
from ..errors import NotVerified
from ..reservations import RESERVED_S, Column
from ..responses import Participant
from .calls import Call, Responder, check_back, participant, reservations
from .parameters import Function

if TYPE_CHECKING:
    import starlette.requests
    import starlette.responses

type FastapiView = Callable[..., Awaitable[starlette.responses.Response]]


def fastapi_participant(
    connect: Source, *, signing_secret: Secrets = None, if_no_record: IfNoRecord = "ask"
) -> Callable[[Participant], FastapiView]:
    """Return a decorator that turns a function into the FastAPI or Starlette endpoint of a participant.

        @app.post("/take")
        @fastapi_participant(engine)
        def take(connection, count: int, user: Annotated[User, Depends(logged_in)]): ...

    The function receives a cursor, connection or session in an open transaction, and the payload converted to
    its annotated type. Its return value becomes the response. It must neither commit nor roll back. Raise
    `Refused` to reject the work (409); after any other exception the coordinator retries. Idempotency comes
    from a `Barrier`, so call `create_table` first.

    FastAPI supplies dependencies, the request, and path, query, header and cookie parameters, for every call.
    Other parameters with plain defaults keep them. Use `Query(default)` to let callers set one.
    Background tasks that the function adds run only if this call commits its work.

    Args:
        connect: The service's database: a function that opens a connection, such as
            `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg pool;
            or `django.db.connection`. A dependency that yields a session also works. For an asynchronous
            database, define the function with `async def`; otherwise it runs in a thread.
        signing_secret: One or more secrets for verifying calls. Unverified calls get 401. Defaults to the
            environment variable QUORUMLOG_SIGNING_SECRET, if it is set.
        if_no_record: What a compensation does if its action has succeeded, but has no record in this
            database: "ask" an operator, which is the default, "run" or "skip". See `Barrier.call`.

    Raises:
        TypeError: `connect` cannot give each request its own connection, or a route or view decorator is
            applied below this decorator instead of above it.
        ValueError: A secret is empty or malformed, or `if_no_record` is invalid.
    """
    return participant(connect, signing_secret, if_no_record, _view)


def fastapi_check_back(connect: Source, *, signing_secret: Secrets = None) -> FastapiView:
    """Return a FastAPI or Starlette endpoint that answers check-backs.

    Route GET requests for the `check_back` URL of a `Message`, saga step or outbox message to it. It uses the
    barrier table to report whether the local transaction committed, or the outcome of an earlier call.

    `connect`, `signing_secret` and the exceptions are the same as for `fastapi_participant`.
    """
    return check_back(connect, signing_secret, _view)


def fastapi_reservations(
    connect: Source,
    table: str,
    *,
    key: str,
    column: str,
    reserved_s: int = RESERVED_S,
    signing_secret: Secrets = None,
) -> FastapiView:
    """Return a FastAPI or Starlette endpoint: a ready-made participant that reserves amounts from a column.

    Route POST requests to it, and use its URL for every call of a TCC transaction, saga or XA transaction.
    The payload is `{"key": "apples", "amount": 3}`, and the call is refused if too little is left. To reserve
    before the transaction starts, post to `?op=reserve` with `"reservation": NAME` in the payload, and give
    the transaction the same payload. Call `reservations.create_table` first.

    Args:
        connect, signing_secret: As for `fastapi_participant`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, `reserved_s` is less than 1, or a secret is empty or
            malformed.
    """
    return reservations(
        connect, Column(table, key=key, column=column, reserved_s=reserved_s), signing_secret, _view
    )


def _view(
    responder: Responder, connect: Source, secrets: Secrets, function: Function | None = None
) -> FastapiView:
    from starlette.background import BackgroundTasks
    from starlette.responses import Response

    from .dependencies import Dependencies

    dependencies = Dependencies(function or Function(lambda: None, {}), connect)

    async def view(*positional: Any, **solved: Any) -> Response:
        context = {key: solved.pop(name) for key, name in dependencies.names.items() if name in solved}
        request = context.setdefault("request", *positional[:1])  # Starlette passes nothing else
        tasks = context.setdefault("background_tasks", BackgroundTasks())
        sub_response = context.setdefault("response", Response())
        _check_xa_decision_route(request)
        dependency_tasks = len(tasks.tasks)  # tasks added by dependencies are independent of the work

        @contextmanager
        def attempt() -> Iterator[None]:
            del tasks.tasks[dependency_tasks:]
            yield
            if tasks.tasks[dependency_tasks:] and request.query_params.get("trans_type") == "xa":
                raise Unsupported(
                    "BackgroundTasks cannot be used in an XA branch, which is committed by a later request,"
                    " perhaps in another process. Add a message to the outbox instead, or use TCC"
                )

        body = await request.body()
        call = Call(
            request.query_params,
            body,
            lambda: _head(request),
            lambda _: dependencies.bind(context, solved),
            _read_exception,
            attempt,
        )
        source = _apply_override(connect, request)
        try:
            status, text, content_type = await call.respond_on_loop(responder, source, secrets)
        finally:
            if not call.is_committed:
                del tasks.tasks[dependency_tasks:]
        response = Response(text, status, media_type=content_type, headers=BARRIER_HEADERS, background=tasks)
        response.raw_headers += (pair for pair in sub_response.headers.raw if pair[0] != b"content-length")
        return response

    guard = _guard(secrets) if configured_keys(secrets) else None
    view.__signature__ = dependencies.signature(guard)  # type: ignore[attr-defined]
    return view


def _head(request: starlette.requests.Request) -> tuple[str, str, str, Mapping[str, str]]:
    """Return the method, the routed path, the root path and the headers. `request.url` depends on Host."""
    scope = request.scope  # a request built by a unit test may omit some keys
    headers: Mapping[str, str] = request.headers if "headers" in scope else {}
    return scope.get("method", ""), scope.get("path", ""), scope.get("root_path", ""), headers


def _guard(secrets: Secrets) -> Callable[..., Awaitable[None]]:
    """Return a dependency that verifies a call, so that no other dependency runs for a forged call."""
    from starlette.exceptions import HTTPException
    from starlette.requests import Request

    async def verify(request: Request) -> None:
        method, path, root_path, headers = _head(request)
        query, body = request.query_params, await request.body()
        try:
            verify_call(method, path, query, headers, body, signing_secret=secrets, root_path=root_path)
        except NotVerified as error:
            raise HTTPException(401, str(error)) from None

    verify.__annotations__["request"] = Request  # FastAPI cannot resolve the name of a local import
    return verify


def _read_exception(error: Exception) -> tuple[int, str] | None:
    """Return the status and text of an HTTPException, and None for any other exception."""
    from starlette.exceptions import HTTPException

    return (error.status_code, str(error.detail)) if isinstance(error, HTTPException) else None


def _apply_override(connect: Source, request: starlette.requests.Request) -> Source:
    """Return the application's `dependency_overrides` entry for `connect`, or `connect` itself."""
    overrides = getattr(request.scope.get("app"), "dependency_overrides", {})
    return next((override for original, override in overrides.items() if original is connect), connect)


def _check_xa_decision_route(request: starlette.requests.Request) -> None:
    """Reject an XA branch whose decision FastAPI would reject, since it would keep its locks forever."""
    from starlette.exceptions import HTTPException

    # Newer versions of FastAPI store `include_router` dependencies separately from the route.
    route = request.scope.get("fastapi", {}).get("effective_route_context") or request.scope.get("route")
    body = getattr(route, "body_field", None)
    if body is None or not body.field_info.is_required() or request.query_params.get("trans_type") != "xa":
        return
    if unquote(urlsplit(request.query_params.get("phase2_url", "")).path).endswith(request.scope["path"]):
        raise HTTPException(
            400,
            "a dependency of this endpoint requires a body, but the decision of an XA transaction has none."
            " Make the body optional, or pass another endpoint as decision_url",
        )
