"""Request handlers for aiohttp, Django, FastAPI and Flask: participants, check-backs and reservations.

Each is a thin adapter around `quorumlog.responses`. A framework is imported only when it is used.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from .databases import Source, check_source
from .io import BlockingIo, LoopIo, run
from .reservations import RESERVED_S, Column
from .responses import Participant, Response, answer_call, answer_check_back, answer_reservation
from .routes import check_order

if TYPE_CHECKING:
    import aiohttp.web
    import django.http
    import flask
    import starlette.requests
    import starlette.responses

AiohttpView: TypeAlias = Callable[["aiohttp.web.Request"], Awaitable["aiohttp.web.Response"]]
DjangoView: TypeAlias = Callable[["django.http.HttpRequest"], "django.http.HttpResponse"]
FastapiView: TypeAlias = Callable[["starlette.requests.Request"], Awaitable["starlette.responses.Response"]]
FlaskView: TypeAlias = Callable[[], "flask.Response"]
View = TypeVar("View", bound=Callable[..., Any])

Answer: TypeAlias = Callable[[Mapping[str, Any], bytes], Any]
"""Takes the query and body of a request, and returns a `Response` or an awaitable of one."""


def aiohttp_participant(connect: Source) -> Callable[[Participant], AiohttpView]:
    """Return a decorator that turns a function into the aiohttp handler of a participant.

        @routes.post("/take")
        @aiohttp_participant(connect)
        def take(cursor, count): ...

    The function gets a cursor, connection or session in an open transaction, and the JSON payload, as a
    pydantic model if it is annotated with one. Its result, any JSON value or None, is the response. It must
    neither commit nor roll back. It may raise `Refused` to reject the work (409); after any other exception
    the coordinator retries. A `Barrier` makes it idempotent, and needs the table of `create_table`.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`. With an asynchronous one, define the function with `async def`; otherwise
            it runs in a thread.

    Raises:
        TypeError: `connect` cannot give each request its own connection, or the route was registered below
            this decorator instead of above it.
    """
    return _participant(connect, _for_aiohttp)


def aiohttp_check_back(connect: Source) -> AiohttpView:
    """Return an aiohttp handler that answers check-backs.

    Serve it for GET at the `check_back` URL of a `Message`, a saga step or an outbox message. It reports from
    the barrier's table whether the local transaction committed, or how an earlier call ended.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
    """
    return _check_back(connect, _for_aiohttp)


def aiohttp_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> AiohttpView:
    """Return an aiohttp handler for a ready-made participant that reserves amounts from a column.

    Serve it for POST, and use its URL for every call of a TCC transaction, saga or XA transaction. The
    payload is `{"key": "apples", "amount": 3}`, and the call is refused if not enough is left. To reserve
    before the transaction begins, post to `?op=reserve` with a `"reservation": NAME` in the payload, and give
    the transaction the same payload. It needs the tables of `reservations.create_table`.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, or `reserved_s` is less than 1.
    """
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_aiohttp)


def django_participant(connect: Source) -> Callable[[Participant], DjangoView]:
    """Return a decorator that turns a function into the Django view of a participant.

        @django_participant(django.db.connection)
        def take(cursor, count): ...

    The function gets a cursor, connection or session in an open transaction, and the JSON payload, as a
    pydantic model if it is annotated with one. Its result, any JSON value or None, is the response. It must
    neither commit nor roll back. It may raise `Refused` to reject the work (409); after any other exception
    the coordinator retries. A `Barrier` makes it idempotent, and needs the table of `create_table`.

    The view is exempt from CSRF protection and from ATOMIC_REQUESTS.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`. With the last, the function can use models.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
    """
    return _participant(connect, _for_django)


def django_check_back(connect: Source) -> DjangoView:
    """Return a Django view that answers check-backs.

    Serve it for GET at the `check_back` URL of a `Message`, a saga step or an outbox message. It reports from
    the barrier's table whether the local transaction committed, or how an earlier call ended.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
    """
    return _check_back(connect, _for_django)


def django_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> DjangoView:
    """Return a Django view for a ready-made participant that reserves amounts from a column.

    Serve it for POST, and use its URL for every call of a TCC transaction, saga or XA transaction. The
    payload is `{"key": "apples", "amount": 3}`, and the call is refused if not enough is left. To reserve
    before the transaction begins, post to `?op=reserve` with a `"reservation": NAME` in the payload, and give
    the transaction the same payload. It needs the tables of `reservations.create_table`.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, or `reserved_s` is less than 1.
    """
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_django)


def fastapi_participant(connect: Source) -> Callable[[Participant], FastapiView]:
    """Return a decorator that turns a function into the FastAPI or Starlette endpoint of a participant.

        @app.post("/take")
        @fastapi_participant(engine)
        def take(connection, count): ...

    The function gets a cursor, connection or session in an open transaction, and the JSON payload, as a
    pydantic model if it is annotated with one. Its result, any JSON value or None, is the response. It must
    neither commit nor roll back. It may raise `Refused` to reject the work (409); after any other exception
    the coordinator retries. A `Barrier` makes it idempotent, and needs the table of `create_table`.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`. A dependency that yields a session works too. With an asynchronous one,
            define the function with `async def`; otherwise it runs in a thread.

    Raises:
        TypeError: `connect` cannot give each request its own connection, or the route was registered below
            this decorator instead of above it.
    """
    return _participant(connect, _for_fastapi)


def fastapi_check_back(connect: Source) -> FastapiView:
    """Return a FastAPI or Starlette endpoint that answers check-backs.

    Serve it for GET at the `check_back` URL of a `Message`, a saga step or an outbox message. It reports from
    the barrier's table whether the local transaction committed, or how an earlier call ended.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
    """
    return _check_back(connect, _for_fastapi)


def fastapi_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> FastapiView:
    """Return a FastAPI or Starlette endpoint: a ready-made participant that reserves amounts from a column.

    Serve it for POST, and use its URL for every call of a TCC transaction, saga or XA transaction. The
    payload is `{"key": "apples", "amount": 3}`, and the call is refused if not enough is left. To reserve
    before the transaction begins, post to `?op=reserve` with a `"reservation": NAME` in the payload, and give
    the transaction the same payload. It needs the tables of `reservations.create_table`.

    Args:
        connect: The service's database: a function that opens a connection, such as `lambda:
            sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; an asyncpg pool; or
            `django.db.connection`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, or `reserved_s` is less than 1.
    """
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_fastapi)


def flask_participant(connect: Source) -> Callable[[Participant], FlaskView]:
    """Return a decorator that turns a function into the Flask view of a participant.

        @app.post("/take")
        @flask_participant(connect)
        def take(cursor, count): ...

    The function gets a cursor, connection or session in an open transaction, and the JSON payload, as a
    pydantic model if it is annotated with one. Its result, any JSON value or None, is the response. It must
    neither commit nor roll back. It may raise `Refused` to reject the work (409); after any other exception
    the coordinator retries. A `Barrier` makes it idempotent, and needs the table of `create_table`.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`.

    Raises:
        TypeError: `connect` cannot give each request its own connection, or the route was registered below
            this decorator instead of above it.
    """
    return _participant(connect, _for_flask)


def flask_check_back(connect: Source) -> FlaskView:
    """Return a Flask view that answers check-backs.

    Serve it for GET at the `check_back` URL of a `Message`, a saga step or an outbox message. It reports from
    the barrier's table whether the local transaction committed, or how an earlier call ended.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
    """
    return _check_back(connect, _for_flask)


def flask_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> FlaskView:
    """Return a Flask view for a ready-made participant that reserves amounts from a column.

    Serve it for POST, and use its URL for every call of a TCC transaction, saga or XA transaction. The
    payload is `{"key": "apples", "amount": 3}`, and the call is refused if not enough is left. To reserve
    before the transaction begins, post to `?op=reserve` with a `"reservation": NAME` in the payload, and give
    the transaction the same payload. It needs the tables of `reservations.create_table`.

    Args:
        connect: The service's database, which must be synchronous: a function that opens a connection, such
            as `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; or
            `django.db.connection`.
        table: The name of your table, optionally with its schema.
        key: The name of the unique column that identifies a row.
        column: The name of the integer column that holds the available amount.
        reserved_s: Seconds until a reservation expires unless a transaction takes it over. Defaults to 600.

    Raises:
        TypeError: `connect` cannot give each request its own connection.
        ValueError: A name is not a plain SQL identifier, or `reserved_s` is less than 1.
    """
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_flask)


def _participant(connect: Source, adapt: Callable[[Answer], View]) -> Callable[[Participant], View]:
    check_source(connect)

    def decorate(work: Participant) -> View:
        caller = sys._getframe(1)
        check_order(work, {**caller.f_globals, **caller.f_locals})
        view = adapt(lambda query, body: answer_call(connect, work, query, body))
        # Flask and FastAPI need these. `functools.wraps` would also show them the parameters of the function.
        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(view, name, getattr(work, name, None) or getattr(view, name))
        return view

    return decorate


def _check_back(connect: Source, adapt: Callable[[Answer], View]) -> View:
    check_source(connect)
    return adapt(lambda query, body: answer_check_back(connect, query))


def _reservations(connect: Source, column: Column, adapt: Callable[[Answer], View]) -> View:
    check_source(connect)
    view = adapt(lambda query, body: answer_reservation(connect, column, query, body))
    view.__name__ = view.__qualname__ = column.name  # Flask needs a different one for each view
    return view


async def _on_loop(answer: Answer, query: Mapping[str, Any], body: bytes) -> Response:
    """Handle a request in a thread, so that the event loop does not block.

    An XA decision gets its own thread, because all pooled ones may be waiting for the locks that it releases.
    """
    threads = ThreadPoolExecutor(1) if query.get("op") in ("commit", "rollback") else None
    response: Response = await LoopIo().call(lambda: answer(query, body), threads)
    return response


def _blocking(answer: Answer, query: Mapping[str, Any], body: bytes) -> Response:
    response: Response = run(BlockingIo().call(lambda: answer(query, body)))
    return response


def _for_aiohttp(answer: Answer) -> AiohttpView:
    from aiohttp import web

    async def check_back(request: web.Request) -> web.Response:
        status, text, content_type = await _on_loop(answer, request.query, await request.read())
        return web.Response(status=status, text=text, content_type=content_type)

    return check_back


def _for_django(answer: Answer) -> DjangoView:
    from django.db.transaction import non_atomic_requests
    from django.http import HttpRequest, HttpResponse
    from django.views.decorators.csrf import csrf_exempt

    def check_back(request: HttpRequest) -> HttpResponse:
        status, text, content_type = _blocking(answer, request.GET, request.body)
        return HttpResponse(text, status=status, content_type=content_type)

    # The coordinator has no cookies, and so no CSRF token. The barrier manages its own transaction.
    view: DjangoView = non_atomic_requests(csrf_exempt(check_back))
    return view


def _for_fastapi(answer: Answer) -> FastapiView:
    from starlette.requests import Request
    from starlette.responses import Response as HttpResponse

    async def check_back(request: Request) -> HttpResponse:
        status, text, content_type = await _on_loop(answer, request.query_params, await request.body())
        return HttpResponse(text, status, media_type=content_type)

    # FastAPI looks the annotations up in the module, where these classes are missing.
    check_back.__annotations__ = {"request": Request, "return": HttpResponse}
    return check_back


def _for_flask(answer: Answer) -> FlaskView:
    import flask

    def check_back() -> flask.Response:
        status, text, content_type = _blocking(answer, flask.request.args, flask.request.get_data())
        return flask.Response(text, status, content_type=content_type)

    return check_back
