"""Participants and check-backs in each framework, and their answers to the coordinator."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import pytest
from aiohttp import web
from fastapi import APIRouter, FastAPI
from flask import Blueprint, Flask
from pydantic import BaseModel
from starlette.requests import Request as HttpRequest

from quorumlog import (
    Barrier,
    Message,
    Refused,
    Saga,
    aiohttp_participant,
    fastapi_participant,
    flask_participant,
)
from tests.library.bank import Bank
from tests.library.web import FRAMEWORKS, Request
from tests.support import ROOT

QUERY = "gid=g&trans_type=saga&branch_id=01&op=action"
COMMITTED = "gid=g&trans_type=msg&branch_id=00&op=msg"


@pytest.fixture(params=FRAMEWORKS)
def ask(request: pytest.FixtureRequest, bank: Bank) -> Callable[..., tuple[int, str]]:
    def work(cursor: Any, payload: Any) -> Any:
        """Do something."""
        bank.runs += 1
        if payload == "refuse":
            raise Refused("FAILURE of the ONGOING kind")
        if payload == "fail":
            raise ZeroDivisionError
        return payload

    def ask(payload: str | bytes = "", query: str = QUERY, path: str = "/do") -> tuple[int, str]:
        body = payload if isinstance(payload, bytes) else payload.encode()
        method = "GET" if path == "/check" else "POST"
        return FRAMEWORKS[request.param](bank.connect, work, Request(method, path, query, body))

    return ask


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize(
    ("payload", "status", "answer"),
    [
        ('{"order": 1}', 200, {"order": 1}),
        ("", 200, None),
        ('"refuse"', 409, {"message": "FAILURE of the ONGOING kind"}),
        ('"the FAILURE is ONGOING"', 200, "the FAILURE is ONGOING"),
        ('{"dtm_result": "failure"}', 200, {"dtm_result": "failure"}),
    ],
)
def test_answers(ask: Callable[..., Any], bank: Bank, payload: str, status: int, answer: Any) -> None:
    """The answers never contain words that the coordinator would interpret, whatever users write."""
    for _ in range(2):
        answered, text = ask(payload)
        assert (answered, json.loads(text)) == (status, answer)
        assert "FAILURE" not in text and "ONGOING" not in text and "dtm_result" not in text
    assert bank.runs == 1


def test_an_error_is_a_500_and_the_next_call_runs(ask: Callable[..., Any], bank: Bank) -> None:
    assert ask('"fail"')[0] == 500
    assert ask("1") == (200, "1")


def test_a_request_that_is_not_the_coordinators(ask: Callable[..., Any], bank: Bank) -> None:
    assert (ask("1", "gid=g")[0], ask(query="op=msg", path="/check")[0]) == (400, 400)
    assert ask("1", f"op=apples&{QUERY}")[0] == 400, "nobody can say which op it is"
    assert bank.runs == 0


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize("payload", ["{", "[" * 100_000, b"\xff"])
def test_a_payload_that_nobody_can_read_is_refused(ask: Callable[..., Any], bank: Bank, payload: Any) -> None:
    """Its compensation has the same payload, and finds nothing to compensate."""
    status, text = ask(payload)
    assert (status, "the payload is not JSON" in text) == (409, True)
    assert ask(payload, QUERY.replace("op=action", "op=compensate")) == (200, "null")
    assert bank.runs == 0


@pytest.mark.sampled(cases=3)
def test_a_message_that_nobody_can_read_is_not_refused(ask: Callable[..., Any], bank: Bank) -> None:
    query = QUERY.replace("saga", "msg")
    assert [ask(payload, query)[0] for payload in ("{", '"refuse"', '"fail"', "1")] == [400, 409, 500, 200]


def test_check_back(ask: Callable[..., Any], bank: Bank) -> None:
    bank.call("msg", kind="msg")
    assert ask(query=COMMITTED, path="/check") == (200, "null")
    assert ask(query=COMMITTED.replace("=g&", "=other&"), path="/check")[0] == 409


def test_the_page_of_fastapi(bank: Bank) -> None:
    """It describes the function, and no parameters, which come from the coordinator."""
    app = FastAPI()

    @app.post("/take")
    @fastapi_participant(bank.connect)
    def take_apples(cursor: Any, count: int) -> None:
        """Take apples from the stock."""

    shown = app.openapi()["paths"]["/take"]["post"]
    assert (shown["summary"], shown["description"]) == ("Take Apples", "Take apples from the stock.")
    assert "parameters" not in shown and "requestBody" not in shown


class Order(BaseModel):
    item: str
    count: int = 1


@pytest.mark.parametrize("framework", sorted(FRAMEWORKS.keys() - {"none"}))
def test_payloads_and_answers_that_are_models(bank: Bank, framework: str) -> None:
    def double(cursor: Any, order: Order) -> Order:
        return Order(item=order.item, count=2 * order.count)

    def ask(gid: str, payload: bytes) -> tuple[int, str]:
        query = QUERY.replace("gid=g", f"gid={gid}")
        return FRAMEWORKS[framework](bank.connect, double, Request("POST", "/do", query, payload))

    assert ask("a", b'{"item": "apple"}') == (200, '{"item": "apple", "count": 2}')
    status, text = ask("b", b'{"item": 7, "count": "secret"}')
    assert (status, "the payload is not a valid Order: item: Input should be" in text) == (409, True)
    assert "count: " in text and "secret" not in text


@pytest.mark.parametrize(
    ("payload", "answer"),
    [
        (b'{"item": "apple"}', (200, "1")),
        (b"{}", (200, "null")),  # a call without a payload has this one
        (b'{"item": 7}', (409, "the payload is not a valid")),
    ],
)
def test_a_payload_that_may_be_a_model(bank: Bank, payload: bytes, answer: tuple[int, str]) -> None:
    def count(cursor: Any, order: Order | None) -> int | None:
        return order and order.count

    status, text = FRAMEWORKS["flask"](bank.connect, count, Request("POST", "/do", QUERY, payload))
    assert (status, answer[1] in text) == (answer[0], True)


def test_a_list_of_models_as_payload(bank: Bank) -> None:
    def count(cursor: Any, orders: list[Order]) -> int:
        return sum(order.count for order in orders)

    request = Request("POST", "/do", QUERY, b'[{"item": "apple"}, {"item": "pear", "count": 2}]')
    assert FRAMEWORKS["flask"](bank.connect, count, request) == (200, "3")


def test_a_model_as_payload() -> None:
    """The participant gets it back as a model."""
    for step in (Saga().step, Message(check_back="http://a").step):
        assert step("http://a", payload=[Order(item="apple")]).to_wire()["payloads"] == [
            '[{"item": "apple", "count": 1}]'
        ]
    with pytest.raises(TypeError, match="the payload cannot be sent as JSON"):
        Saga().step("http://a", payload=object())


async def test_a_decision_of_xa_needs_no_free_thread(bank: Bank) -> None:
    """All threads may wait for rows that are locked until it arrives."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    is_unlocked = Event()
    waiting = asyncio.create_task(asyncio.to_thread(is_unlocked.wait, 10))
    await asyncio.sleep(0)  # it has the only thread

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b""}

    decide = fastapi_participant(bank.connect)(lambda cursor, count: None)
    query = b"gid=g&trans_type=xa&branch_id=01&op=commit"
    response = await decide(HttpRequest({"type": "http", "query_string": query, "headers": []}, receive))
    assert b"cannot prepare transactions" in response.body
    assert not waiting.done()
    is_unlocked.set()
    await waiting


def test_an_answer_that_is_no_json(bank: Bank) -> None:
    with pytest.raises(TypeError, match="the answer cannot be stored"):
        Barrier("g", "saga", "01", "action").call(bank.connect, lambda cursor: object())


def test_a_decorator_without_its_database() -> None:
    with pytest.raises(TypeError, match="must be callable without arguments"):

        @flask_participant
        def take(cursor: Any, count: int) -> None: ...


@pytest.mark.parametrize(
    ("router", "participant"),
    [
        (Flask("shop"), flask_participant),
        (Blueprint("shop", "shop"), flask_participant),
        (FastAPI(), fastapi_participant),
        (APIRouter(), fastapi_participant),
        (web.RouteTableDef(), aiohttp_participant),
    ],
)
def test_decorators_in_the_wrong_order(bank: Bank, router: Any, participant: Any) -> None:
    """The framework would call the function itself, and fail only then."""
    with pytest.raises(TypeError, match=r"undecorated take: move @router.post\(...\) above the participant"):

        @participant(bank.connect)
        @router.post("/take")
        def take(cursor, count): ...

    @router.post("/give")
    @participant(bank.connect)
    def give(cursor: Any, count: int) -> None: ...


def test_a_participant_needs_none_of_the_server() -> None:
    """It also does not import frameworks and databases, so a service starts quickly."""
    code = "import sys, quorumlog; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    )
    unwanted = {
        "raft",
        "kvstore",
        "grpc",
        "plyvel",
        "google.protobuf",
        "aiohttp",
        "flask",
        "sqlalchemy",
        "sqlite3",
    }
    assert not unwanted & set(loaded.stdout.split())
