"""The services in examples/, called as the coordinator does. tests/docs runs their servers."""

import runpy
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp.web
import django.core.management
import flask
import pytest
import uvicorn
from django.conf import LazySettings

from tests.library import web
from tests.library.web import Reply, Request
from tests.support import ROOT

type Ask = Callable[..., Reply]

DONE = (200, "null")


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Callable[[str], Ask]]:
    """Load an example with a new database, and return a function that calls it. Its server does not start."""
    connection = web.set_up_django(tmp_path / "card.db")  # before the example's own settings are ignored
    for place, name in ((aiohttp.web, "run_app"), (uvicorn, "run"), (flask.Flask, "run")):
        monkeypatch.setattr(place, name, lambda *arguments, **options: None)
    monkeypatch.setattr(django.core.management, "call_command", lambda *arguments, **options: None)
    monkeypatch.setattr(LazySettings, "configure", lambda *arguments, **options: None)

    def start(example: str) -> Ask:
        copy = tmp_path / Path(example).name
        shutil.copy(ROOT / "examples" / example, copy)
        found = runpy.run_path(str(copy))
        app: Any = found.get("app") or found["urlpatterns"]
        ways = {"Application": web.ask_aiohttp, "FastAPI": web.ask_asgi, "Flask": web.ask_flask}
        way = ways.get(type(app).__name__, web.ask_django)

        def ask(
            path: str, payload: str = "", *, gid: str = "g", op: str = "try", method: str = "POST"
        ) -> Reply:
            query = f"gid={gid}&trans_type=tcc&branch_id=01&op={op}"
            return way(app, Request(method, path, query, payload.encode()))

        return ask

    yield start
    connection.close()


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("example", "take", "payload", "give_back", "refusal"),
    [
        ("saga/stock.py", "/take", "6", "/put_back", "sold out"),
        ("saga/wallet.py", "/pay", "6", "/pay_back", "not enough money"),
        ("tcc/seats.py", "/hold", '"12A"', "/release", "12A is not free"),
        ("tcc/card.py", "/block", "60", "/unblock", "over the limit"),
        ("reservations/stock.py", "/stock", '{"key": "apples", "amount": 6}', "/stock", "not enough left"),
    ],
)
def test_what_is_taken_and_given_back(
    start: Callable[[str], Ask],
    example: str,
    take: str,
    payload: str,
    give_back: str,
    refusal: str,
) -> None:
    ask = start(example)
    assert [ask(take, payload), ask(take, payload)] == [DONE, DONE]
    assert ask(take, payload, gid="other") == (409, f'{{"message": "{refusal}"}}')
    assert [ask(give_back, payload, op="cancel"), ask(take, payload, gid="third")] == [DONE, DONE]


def test_a_shop_whose_order_was_not_saved(start: Callable[[str], Ask]) -> None:
    assert start("message/shop.py")("/was_saved", op="msg", method="GET") == (
        409,
        '{"message": "not committed"}',
    )
