"""Participants without code.

QUORUMLOG_TEST_DATABASE runs these tests on another database: see conftest.py.
"""

import subprocess
import sys
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import aiohttp.web
import fastapi
import flask
import pytest

import quorumlog as quorumlog
from quorumlog import reservations
from quorumlog.reservations import Column
from tests.library import web
from tests.library.shelf import Shelf
from tests.support import ROOT

DONE = "200 None"
RESERVED = "200 {'expires_in_s': 600}"
SHORT = "no: not enough left"


@pytest.fixture
def shelf(connect: Callable[[], Any]) -> Shelf:
    return Shelf(connect)


def run(shelf: Shelf, calls: str) -> list[str]:
    """Make calls one after the other. `expire` lets time pass, and `return` returns what has expired."""
    others = {"expire": shelf.expire, "return": lambda: reservations.return_expired(shelf.connect)}
    return [str(others[call]()) if call in others else shelf.call(call) for call in calls.split()]


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize(
    ("calls", "last", "free", "reserved"),
    [
        ("try", DONE, 6, 4),
        ("try try", DONE, 6, 4),
        ("try confirm", DONE, 6, 0),
        ("try confirm confirm", DONE, 6, 0),
        ("try cancel", DONE, 10, 0),
        ("try cancel cancel", DONE, 10, 0),
        ("cancel", DONE, 10, 0),
        ("cancel try", "no: too late, after cancel", 10, 0),
        ("try expire return", "0", 6, 4),
        ("try expire return confirm", DONE, 6, 0),
        ("action", DONE, 6, 0),
        ("action compensate compensate", DONE, 10, 0),
        ("compensate action", "no: too late, after compensate", 10, 0),
        ("reserve", RESERVED, 6, 4),
        ("reserve reserve", RESERVED, 6, 4),
        ("reserve return", "0", 6, 4),
        ("reserve expire return", "1", 10, 0),
        ("reserve expire return return", "0", 10, 0),
        ("reserve expire reserve return", "0", 6, 4),
        ("reserve try", DONE, 6, 4),
        ("reserve try expire return confirm", DONE, 6, 0),
        ("reserve expire try", DONE, 6, 4),
        ("reserve expire return try confirm", DONE, 6, 0),
        ("reserve try cancel", DONE, 10, 0),
        ("reserve action", DONE, 6, 0),
    ],
)
def test_calls_in_any_order(shelf: Shelf, calls: str, last: str, free: int, reserved: int) -> None:
    assert (run(shelf, calls)[-1], shelf.free(), shelf.reserved()) == (last, free, reserved)


def test_a_confirm_needs_its_reservation(shelf: Shelf) -> None:
    shelf.call("try")
    shelf.change("DELETE FROM quorumlog_reservations")
    assert shelf.call("confirm").startswith("no: lost branch: the reservation is missing")


@pytest.mark.slow
def test_nothing_is_lost_or_doubled(shelf: Shelf) -> None:
    """Whatever comes in whatever order, apples are free, reserved or sold."""
    shelf.change("UPDATE shelf SET free = 100")
    sold = 0
    orders = permutations(("reserve", "try", "confirm", "cancel", "expire"), 3)
    for number, calls in enumerate(orders):
        for call in calls:
            if call == "expire":
                shelf.expire()
            elif shelf.call(call, 1, gid=f"g{number}") == DONE and call == "confirm":
                sold += 1
    assert sold > 0
    assert shelf.free() + shelf.reserved() + sold == 100


def test_only_what_is_free_can_be_reserved(shelf: Shelf) -> None:
    assert [shelf.call("reserve", 7), shelf.call("reserve", 4, name="bob")] == [RESERVED, SHORT]
    assert [shelf.call("try", 4, name="bob"), shelf.call("try", 10)] == [SHORT, SHORT]
    assert (shelf.free(), shelf.reserved()) == (3, 7)


def test_a_customer_who_comes_late(shelf: Shelf) -> None:
    """Others get what has expired as soon as they need it. Then it is gone for the first one."""
    assert shelf.call("reserve", 7) == RESERVED
    shelf.expire()
    assert [shelf.call("try", 3, gid="b", name=""), shelf.reserved()] == [DONE, 10]  # nobody needs it yet
    assert [shelf.call("try", 4, gid="c", name=""), shelf.call("try", 7, gid="a")] == [DONE, SHORT]
    assert (shelf.free(), shelf.reserved()) == (3, 7)


def test_a_name_stands_for_one_reservation_of_each_item(shelf: Shelf) -> None:
    shelf.change("INSERT INTO shelf VALUES ('pear', 1)")
    assert [shelf.call("reserve", 1, key="pear"), shelf.call("reserve", 4)] == [RESERVED, RESERVED]
    assert [shelf.call("reserve", 9), shelf.reserved()] == [RESERVED, 10]


def test_concurrent_reservations_never_oversell(shelf: Shelf) -> None:
    """tests/library/databases does the same where they need not wait for one lock."""
    assert sorted(shelf.rush()) == [DONE] * 5 + [SHORT] * 3
    assert (shelf.free(), shelf.reserved()) == (0, 10)


@pytest.mark.parametrize(
    ("payload", "problem"),
    [
        ({"key": ""}, "the payload needs a key"),
        ({"key": None}, "the payload needs a key"),
        ({"key": True}, "the payload needs a key"),
        ({"key": 2**63}, "the payload needs a key"),
        ({"key": "a" * 121}, "the payload needs a key"),
        ({"key": "\ud800"}, "the payload needs a key"),
        ({"amount": 0}, "the payload needs an amount"),
        ({"amount": -1}, "the payload needs an amount"),
        ({"amount": 1.5}, "the payload needs an amount"),
        ({"amount": "1"}, "the payload needs an amount"),
        ({"name": 1}, "the name of the reservation must be a string"),
        ({"name": "a b"}, "reservation is longer than 128 characters, or has spaces"),
        ({"key": "' OR 1 = 1 --"}, "not enough left"),
    ],
)
def test_payloads_that_are_refused(shelf: Shelf, payload: dict[str, Any], problem: str) -> None:
    assert shelf.call("try", **payload).startswith(f"no: {problem}")
    assert shelf.call("reserve", **payload).startswith(f"no: {problem}")
    assert (shelf.free(), shelf.reserved()) == (10, 0)


def test_calls_that_make_no_sense(shelf: Shelf) -> None:
    assert shelf.call("reserve", name="") == "no: the payload needs a name for the reservation"
    assert shelf.call("sell") == "no: sell is not something that a reservation can do"
    assert shelf.call("try", gid="").startswith("400 {'message': 'gid is missing'")


def aiohttp_app(columns: list[tuple[str, Any]]) -> Any:
    app = aiohttp.web.Application()
    app.add_routes([aiohttp.web.post(path, view) for path, view in columns])
    return app


def fastapi_app(columns: list[tuple[str, Any]]) -> Any:
    app = fastapi.FastAPI()
    for path, view in columns:
        app.post(path)(view)
    return app


def flask_app(columns: list[tuple[str, Any]]) -> Any:
    app = flask.Flask("shop")
    for path, view in columns:
        app.post(path)(view)
    return app


def django_urls(columns: list[tuple[str, Any]]) -> Any:
    web.set_up_django()
    from django.urls import path

    return [path(url[1:], view) for url, view in columns]


@pytest.mark.parametrize(
    ("reservations_of", "new_app", "ask"),
    [
        (quorumlog.aiohttp_reservations, aiohttp_app, web.ask_aiohttp),
        (quorumlog.django_reservations, django_urls, web.ask_django),
        (quorumlog.fastapi_reservations, fastapi_app, web.ask_asgi),
        (quorumlog.flask_reservations, flask_app, web.ask_flask),
    ],
)
def test_two_columns_in_each_framework(shelf: Shelf, reservations_of: Any, new_app: Any, ask: Any) -> None:
    shelf.change("ALTER TABLE shelf ADD COLUMN coins INTEGER", "UPDATE shelf SET coins = 1")
    columns = {"/free": "free", "/coins": "coins"}
    app = new_app(
        [
            (path, reservations_of(shelf.connect, "shelf", key="item", column=column, reserved_s=5))
            for path, column in columns.items()
        ]
    )
    body = b'{"key": "apple", "amount": 2, "reservation": "ann"}'
    call = "gid=g&trans_type=tcc&branch_id=01&op=try"
    assert ask(app, web.Request("POST", "/free", "op=reserve", body)) == (200, '{"expires_in_s": 5}')
    assert ask(app, web.Request("POST", "/free", call, body)) == (200, "null")
    assert ask(app, web.Request("POST", "/free", f"op=reserve&{call}", body))[0] == 400
    assert ask(app, web.Request("POST", "/coins", "op=reserve", body))[0] == 409
    assert (shelf.free(), shelf.reserved()) == (8, 2)


@pytest.mark.parametrize(
    "names", [("shelf; DROP TABLE shelf", "item", "free"), ("a.b.c", "item", "free"), ("shelf", "", "free")]
)
def test_names_that_do_not_belong_in_sql(names: tuple[str, str, str]) -> None:
    table, key, column = names
    with pytest.raises(ValueError, match="must be plain SQL identifiers"):
        Column(table, key=key, column=column, reserved_s=600)


def test_a_key_that_is_not_unique(connect: Callable[[], Any]) -> None:
    shelf = Shelf(connect)
    shelf.change(
        "DROP TABLE shelf",
        "CREATE TABLE shelf (item VARCHAR(20), free INTEGER)",
        "INSERT INTO shelf VALUES ('apple', 10), ('apple', 10)",
    )
    with pytest.raises(ValueError, match="it must be unique"):
        shelf.call("try")
    assert (shelf.free(), shelf.reserved()) == (10, 0)


@pytest.mark.slow
def test_a_service_is_killed_between_any_two_statements(tmp_path: Path) -> None:
    program = "tests.library.killed_reservations"
    command = [sys.executable, "-m", program, str(tmp_path / "shelf.db")]
    killed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    # What was free and reserved after each death, the last one after the commit, and after the retry.
    assert killed == [
        f"reserve: {'10+0 ' * 7}6+4, then 6+4",
        f"try: {'6+4 ' * 14}6+4, then 6+4",
        f"confirm: {'6+4 ' * 10}6+0, then 6+0",
        f"cancel: {'6+4 ' * 12}10+0, then 10+0",
        f"compensate: {'6+0 ' * 9}10+0, then 10+0",
    ]
