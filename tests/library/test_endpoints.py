"""A participant is an ordinary endpoint: path parameters, HTTP exceptions, and the framework's decorators."""

import functools
import json
from collections.abc import Callable
from types import FunctionType, SimpleNamespace
from typing import Any

import fastapi
import flask
import pytest
from aiohttp import web
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpRequest
from django.urls import path, re_path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.authentication import requires
from starlette.routing import Route

import quorumlog
from tests.library.bank import START, Bank
from tests.library.web import (
    FRAMEWORKS,
    Reply,
    Request,
    ask_aiohttp,
    ask_asgi,
    ask_django,
    ask_flask,
    set_up_django,
)

QUERY = "gid=g&trans_type=saga&branch_id=01&op=action"
UNDO = QUERY.replace("action", "compensate")
TAKE = "UPDATE account SET balance = balance - 1"


def ask_route(framework: str, make: Callable[[Callable[[str], Any]], Any], body: bytes = b"3") -> Reply:
    """Serve a view at /{shop}, and post to /north. `make` gets a way to find the framework's functions."""
    view = make(lambda name: getattr(quorumlog, f"{framework.replace('starlette', 'fastapi')}_{name}"))
    request = Request("POST", "/north", QUERY + "&unit=tons", body)
    if framework == "aiohttp":
        app: Any = web.Application()
        app.router.add_post("/{shop}", view)
        return ask_aiohttp(app, request)
    if framework == "django":
        set_up_django()
        return ask_django([path("<shop>", view)], request)
    if framework == "flask":
        app = flask.Flask("shop")
        app.post("/<shop>")(view)
        return ask_flask(app, request)
    if framework == "starlette":
        return ask_asgi(Starlette(routes=[Route("/{shop}", view, methods=["POST"])]), request)
    app = fastapi.FastAPI()
    app.post("/{shop}")(view)
    app.openapi()
    return ask_asgi(app, request)


each_framework = pytest.mark.parametrize("framework", sorted(FRAMEWORKS.keys() - {"none"}))


@pytest.mark.sampled(cases=8)
@each_framework
@pytest.mark.parametrize(
    ("work", "answer"),
    [
        (lambda cursor, count, shop: [count, shop], [3, "north"]),
        (lambda cursor, shop, count: [count, shop], [3, "north"]),
        (lambda shop, cursor, count: [count, shop], [3, "north"]),
        (lambda cursor, count, *, shop="south": [count, shop], [3, "north"]),
        (lambda cursor, count, **path: [count, path], [3, {"shop": "north"}]),
        (lambda cursor, shop: shop, "north"),
        (lambda cursor, count: count, 3),
        (lambda cursor: 0, 0),
        (lambda *arguments: arguments[1], 3),
        (lambda cursor, count, unit="kg", op="mine": [unit, op], ["kg", "mine"]),
    ],
)
def test_parameters(bank: Bank, framework: str, work: Any, answer: Any) -> None:
    reply = ask_route(framework, lambda find: find("participant")(bank.connect)(work))
    assert reply == (200, json.dumps(answer))


class Shop(BaseModel):
    name: str


@each_framework
def test_a_payload_with_the_name_of_a_path_parameter(bank: Bank, framework: str) -> None:
    def work(cursor: Any, shop: Shop) -> str:
        return shop.name

    reply = ask_route(framework, lambda find: find("participant")(bank.connect)(work), b'{"name": "south"}')
    assert reply == (200, '"south"')


@pytest.mark.parametrize("framework", ["aiohttp", "django", "fastapi", "starlette"])
def test_the_request(bank: Bank, framework: str) -> None:
    def work(cursor, count, request):
        return request.method

    assert ask_route(framework, lambda find: find("participant")(bank.connect)(work)) == (200, '"POST"')


@each_framework
def test_check_backs_and_reservations_on_a_route_with_parameters(bank: Bank, framework: str) -> None:
    assert ask_route(framework, lambda find: find("check_back")(bank.connect))[0] == 404
    quorumlog.reservations.create_table(bank.connect)
    body = json.dumps({"key": START, "amount": 3}).encode()
    options = {"key": "balance", "column": "balance"}
    reply = ask_route(framework, lambda find: find("reservations")(bank.connect, "account", **options), body)
    assert (reply[0], bank.balance()) == (200, START - 3)


def test_djangos_unnamed_groups_and_a_request_in_the_first_place(bank: Bank) -> None:
    set_up_django()

    @quorumlog.django_participant(bank.connect)
    def take(incoming: HttpRequest, cursor: Any, count: int, year: str) -> list[Any]:
        return [incoming.method, count, year]

    reply = ask_django([re_path(r"^(\d+)$", take)], Request("POST", "/2020", QUERY, b"3"))
    assert reply == (200, '["POST", 3, "2020"]')


def abort(status: int) -> None:
    flask.abort(flask.make_response("taken", status))


def raising(error: Callable[[], BaseException]) -> Callable[[], None]:
    def fail() -> None:
        raise error()

    return fail


@pytest.mark.parametrize(
    ("framework", "fail", "status"),
    [
        ("aiohttp", raising(web.HTTPForbidden), 403),
        ("aiohttp", raising(web.HTTPOk), 500),
        ("django", raising(Http404), 404),
        ("django", raising(PermissionDenied), 403),
        ("fastapi", raising(lambda: fastapi.HTTPException(402)), 402),
        ("fastapi", raising(lambda: fastapi.HTTPException(202)), 500),
        ("flask", lambda: flask.abort(404), 404),
        ("flask", lambda: abort(200), 500),
    ],
)
def test_an_http_exception_rolls_back_and_is_no_success(
    bank: Bank, framework: str, fail: Any, status: int
) -> None:
    def work(cursor: Any, payload: Any) -> None:
        cursor.execute(TAKE)
        fail()

    assert FRAMEWORKS[framework](bank.connect, work, Request("POST", "/do", QUERY, b"1"))[0] == status
    assert (bank.balance(), bank.rows()) == (START, set())


@pytest.mark.parametrize(
    ("framework", "fail", "text"),
    [
        ("aiohttp", raising(lambda: web.HTTPConflict(text="taken")), "taken"),
        ("fastapi", raising(lambda: fastapi.HTTPException(409, "taken")), '{"detail":"taken"}'),
        ("starlette", raising(lambda: fastapi.HTTPException(409, "taken")), "taken"),
        ("flask", lambda: flask.abort(409, "taken"), "<p>taken</p>"),
        ("flask", lambda: abort(409), "taken"),
    ],
)
def test_an_http_exception_with_409_is_recorded_as_a_refusal(
    bank: Bank, framework: str, fail: Any, text: str
) -> None:
    """Otherwise a delayed duplicate could do the work after the coordinator was told that it is refused."""

    def work(cursor: Any, payload: Any) -> None:
        cursor.execute(TAKE)
        if payload:
            fail()

    status, first = FRAMEWORKS[framework](bank.connect, work, Request("POST", "/do", QUERY, b"1"))
    assert (status, text in first) == (409, True)
    again = FRAMEWORKS[framework](bank.connect, work, Request("POST", "/do", QUERY, b"0"))
    assert (again, bank.balance()) == ((409, '{"message": "taken"}'), START)


def needs_token(view: Any) -> Any:
    @functools.wraps(view)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        return view(*args, **kwargs) if "token" in flask.request.args else ("who are you?", 401)

    return guarded


def login_required(view: Any) -> Any:
    set_up_django()
    from django.contrib.auth.decorators import login_required

    return login_required(view)


def without_wraps(view: Any) -> Any:
    return lambda request, *args: view(request, *args)


def test_a_guard_above_sees_a_null_compensation(bank: Bank) -> None:
    app = flask.Flask("shop")
    app.post("/do")(needs_token(quorumlog.flask_participant(bank.connect)(lambda cursor, count: count)))
    assert (ask_flask(app, Request("POST", "/do", UNDO))[0], bank.rows()) == (401, set())
    assert ask_flask(app, Request("POST", "/do", QUERY + "&token", b"3")) == (200, "3")


@pytest.mark.parametrize(("is_known", "status"), [(True, 200), (False, 302)])
def test_login_required_above(bank: Bank, is_known: bool, status: int) -> None:
    view = login_required(quorumlog.django_participant(bank.connect)(lambda cursor, count: count))

    @functools.wraps(view)
    def logged_in(request: Any) -> Any:
        request.user = SimpleNamespace(is_authenticated=is_known)
        return view(request)

    from django.test import modify_settings

    with modify_settings(INSTALLED_APPS={"append": ["django.contrib.contenttypes", "django.contrib.auth"]}):
        assert ask_django([path("do", logged_in)], Request("POST", "/do", QUERY, b"3"))[0] == status


def as_in_flask_login(view: Any) -> Any:
    code = (lambda *arguments: None).__code__
    return functools.wraps(view)(FunctionType(code, {"__name__": "flask_login.utils"}))


@pytest.mark.parametrize(
    ("participant", "decorator"),
    [
        (quorumlog.django_participant, login_required),
        (quorumlog.django_participant, require_POST),
        (quorumlog.aiohttp_participant, without_wraps),
        (quorumlog.fastapi_participant, requires("authenticated")),
        (quorumlog.flask_participant, as_in_flask_login),
    ],
)
def test_a_guard_below_is_refused(bank: Bank, participant: Any, decorator: Any) -> None:
    with pytest.raises(TypeError, match="move it above the participant decorator"):
        participant(bank.connect)(decorator(lambda cursor, count, request: None))


def test_a_guard_below_in_flask_gets_a_warning_and_still_works(bank: Bank) -> None:
    app = flask.Flask("shop")
    with pytest.warns(UserWarning, match="move it above the participant decorator") as warned:
        app.post("/do")(quorumlog.flask_participant(bank.connect)(needs_token(lambda cursor, count: count)))
    assert warned[0].filename == __file__
    assert ask_flask(app, Request("POST", "/do", QUERY + "&token", b"3")) == (200, "3")


@pytest.mark.parametrize("decorator", [csrf_exempt, transaction.atomic, transaction.non_atomic_requests])
def test_other_decorators_below_are_part_of_the_work(bank: Bank, decorator: Any) -> None:
    work = decorator(lambda cursor, count: count)
    assert FRAMEWORKS["django"](bank.connect, work, Request("POST", "/do", QUERY, b"3")) == (200, "3")
