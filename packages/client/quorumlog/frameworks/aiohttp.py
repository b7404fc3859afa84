"""Participants, check-backs and reservations for aiohttp."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from .._protocol.answers import BARRIER_HEADERS
from .._protocol.missing_records import IfNoRecord
from .._protocol.signing import Secrets
from ..databases import Source
from ..reservations import RESERVED_S, Column
from ..responses import Participant
from .calls import Call, Responder, check_back, participant, reservations
from .parameters import Function

if TYPE_CHECKING:
    import aiohttp.web

type AiohttpView = Callable[[aiohttp.web.Request], Awaitable[aiohttp.web.Response]]


def aiohttp_participant(
    connect: Source, *, signing_secret: Secrets = None, if_no_record: IfNoRecord = "ask"
) -> Callable[[Participant], AiohttpView]:
    """Return a decorator that turns a function into the aiohttp handler of a participant.

        @routes.post("/take")
        @aiohttp_participant(connect)
        def take(cursor, count): ...

    The function receives a cursor, connection or session in an open transaction, and the payload converted to
    its annotated type. Its return value becomes the response. It must neither commit nor roll back. Raise
    `Refused` to reject the work (409); after any other exception the coordinator retries. Idempotency comes
    from a `Barrier`, so call `create_table` first.

    Other parameters receive the route's path parameters by name, and `request` receives the request.

    Args:
        connect: The service's database: a function that opens a connection, such as
            `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg pool;
            or `django.db.connection`. For an asynchronous database, define the function with `async def`;
            otherwise it runs in a thread.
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


def aiohttp_check_back(connect: Source, *, signing_secret: Secrets = None) -> AiohttpView:
    """Return an aiohttp handler that answers check-backs.

    Route GET requests for the `check_back` URL of a `Message`, saga step or outbox message to it. It uses the
    barrier table to report whether the local transaction committed, or the outcome of an earlier call.

    `connect`, `signing_secret` and the exceptions are the same as for `aiohttp_participant`.
    """
    return check_back(connect, signing_secret, _view)


def aiohttp_reservations(
    connect: Source,
    table: str,
    *,
    key: str,
    column: str,
    reserved_s: int = RESERVED_S,
    signing_secret: Secrets = None,
) -> AiohttpView:
    """Return an aiohttp handler: a ready-made participant that reserves amounts from a column.

    Route POST requests to it, and use its URL for every call of a TCC transaction, saga or XA transaction.
    The payload is `{"key": "apples", "amount": 3}`, and the call is refused if too little is left. To reserve
    before the transaction starts, post to `?op=reserve` with `"reservation": NAME` in the payload, and give
    the transaction the same payload. Call `reservations.create_table` first.

    Args:
        connect, signing_secret: As for `aiohttp_participant`.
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
) -> AiohttpView:
    from aiohttp import web

    def read_exception(error: Exception) -> tuple[int, str] | None:
        return (error.status, error.text or error.reason) if isinstance(error, web.HTTPException) else None

    async def view(request: web.Request, /, *unnamed: Any, **named: Any) -> web.Response:
        call = Call(
            request.query,
            await request.read(),
            lambda: (request.method, request.path, "", request.headers),
            lambda function: function.bind({**request.match_info, **named}, unnamed, request),
            read_exception,
        )
        status, text, content_type = await call.respond_on_loop(responder, connect, secrets)
        return web.Response(status=status, text=text, content_type=content_type, headers=BARRIER_HEADERS)

    return view
