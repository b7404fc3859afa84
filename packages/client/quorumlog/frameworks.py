# Views for web frameworks, out of functions that do the work of a participant.
#
# Whatever the function returns is the answer, also None. After any exception but Refused, the framework
# answers 500, and the coordinator calls again.

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, get_args

from .barrier import Json
from .databases import Source, check_source
from .errors import Refused
from .io import BlockingIo, LoopIo, run
from .reservations import RESERVED_S, Column
from .responses import Participant, Response, answer_call, answer_check_back, answer_reservation
from .routes import check_order
from .values import validator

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
"""Takes the query and the body of a request. Returns a Response, or what becomes one with `await`."""


def aiohttp_participant(connect: Source) -> Callable[[Participant], AiohttpView]:
    """Make a handler for aiohttp. `connect` is a `Source` of connections: see databases/."""
    return _participant(connect, _for_aiohttp)


def aiohttp_check_back(connect: Source) -> AiohttpView:
    """Make a handler that says whether the local transaction of a message was committed."""
    return _check_back(connect, _for_aiohttp)


def aiohttp_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> AiohttpView:
    """Make a handler for aiohttp that reserves amounts from a column: see reservations.py."""
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_aiohttp)


def django_participant(connect: Source) -> Callable[[Participant], DjangoView]:
    """Make a view for Django. With `django.db.connection` for `connect`, the function can use models."""
    return _participant(connect, _for_django)


def django_check_back(connect: Source) -> DjangoView:
    """See `aiohttp_check_back`."""
    return _check_back(connect, _for_django)


def django_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> DjangoView:
    """See `aiohttp_reservations`."""
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_django)


def fastapi_participant(connect: Source) -> Callable[[Participant], FastapiView]:
    """Make an endpoint for FastAPI or Starlette."""
    return _participant(connect, _for_fastapi)


def fastapi_check_back(connect: Source) -> FastapiView:
    """See `aiohttp_check_back`."""
    return _check_back(connect, _for_fastapi)


def fastapi_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> FastapiView:
    """See `aiohttp_reservations`."""
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_fastapi)


def flask_participant(connect: Source) -> Callable[[Participant], FlaskView]:
    """Make a view for Flask."""
    return _participant(connect, _for_flask)


def flask_check_back(connect: Source) -> FlaskView:
    """See `aiohttp_check_back`."""
    return _check_back(connect, _for_flask)


def flask_reservations(
    connect: Source, table: str, *, key: str, column: str, reserved_s: int = RESERVED_S
) -> FlaskView:
    """See `aiohttp_reservations`."""
    return _reservations(connect, Column(table, key=key, column=column, reserved_s=reserved_s), _for_flask)


def _participant(connect: Source, adapt: Callable[[Answer], View]) -> Callable[[Participant], View]:
    check_source(connect)

    def decorate(work: Participant) -> View:
        caller = sys._getframe(1)
        check_order(work, {**caller.f_globals, **caller.f_locals})
        validated = _with_model(work)
        view = adapt(lambda query, body: answer_call(connect, validated, query, body))
        # Flask and FastAPI need these. `functools.wraps` would also show them the parameters of the function.
        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(view, name, getattr(work, name, None) or getattr(view, name))
        return view

    return decorate


def _with_model(work: Participant) -> Participant:
    # If the payload is annotated with a model of pydantic, convert it, as FastAPI does. Refuse one that does
    # not fit: it is the same when the call is repeated.
    try:
        _, payload, *_ = inspect.signature(work, eval_str=True).parameters.values()
    except (NameError, TypeError, ValueError):  # it has no annotations, or none that exist at run time
        return work
    annotation = payload.annotation
    validate = validator(annotation)
    if validate is None:
        return work
    is_optional = type(None) in get_args(annotation)

    def convert_and_work(handle: Any, content: Json) -> Any:
        try:
            # A call without a payload has an empty object, as in `to_payload`.
            model = None if is_optional and content == {} else validate(content)
        except ValueError as error:
            faults: list[Any] = getattr(error, "errors", list)()  # the text of the error would show values
            texts = (f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}" for fault in faults)
            name = getattr(annotation, "__name__", annotation)
            raise Refused(f"the payload is not a valid {name}: {'; '.join(texts)}") from None
        return work(handle, model)

    return convert_and_work


def _check_back(connect: Source, adapt: Callable[[Answer], View]) -> View:
    check_source(connect)
    return adapt(lambda query, body: answer_check_back(connect, query))


def _reservations(connect: Source, column: Column, adapt: Callable[[Answer], View]) -> View:
    check_source(connect)
    view = adapt(lambda query, body: answer_reservation(connect, column, query, body))
    view.__name__ = view.__qualname__ = column.name  # Flask needs a different one for each view
    return view


async def _on_loop(answer: Answer, query: Mapping[str, Any], body: bytes) -> Response:
    # All other threads may wait for rows that are locked until this decision of an XA transaction arrives.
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

    # The coordinator has no cookies, and so no token against forged requests. And the barrier has a
    # transaction of its own.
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
