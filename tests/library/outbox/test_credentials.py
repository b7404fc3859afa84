"""Headers for consumers go only to their destination, and no password appears where people read."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest

from quorumlog.outbox.relay.delivery import Credentials
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until
from tests.support.ports import free_port


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("https://shop.example", "host"),
        ("https://SHOP.example:443/do?next=/pay/", "host"),
        ("https://shop.example/pay", "path"),
        ("https://shop.example/pay/now?order=1", "path"),
        ("https://shop.example/payroll", "host"),
        ("https://shop.example/pay/../other", None),
        ("https://shop.example/pay/%2e%2e/other", None),
        ("http://shop.example/pay", None),
        ("https://shop.example:4430/pay", None),
        ("https://shop.example.other.example/pay", None),
        ("https://other.example/https://shop.example/", None),
    ],
)
def test_which_urls_get_the_headers(url: str, expected: str | None) -> None:
    headers = {"https://shop.example": {"Token": "host"}, "https://shop.example/pay/": {"Token": "path"}}
    assert Credentials(headers).headers_for(url).get("Token") == expected


@pytest.mark.parametrize(
    "headers",
    [
        {"Authorization": "secret"},
        {"kafka://orders": {"Token": "secret"}},
        {"http://me:secret@shop.example": {}},
        {"http://shop.example:secret": {}},
        {"http://shop.example/?secret": {}},
        {"http://shop.example": {"Token": "secret\n"}},
        {"http://shop.example": {"Token: secret": "x"}},
        {"http://shop.example": {"Host": "secret"}},
    ],
)
def test_malformed_headers_are_refused_and_not_quoted(producer: Producer, headers: Any) -> None:
    with pytest.raises(ValueError, match="headers") as raised:
        producer.relay(headers=headers)
    assert "secret" not in str(raised.value)


async def test_deliveries_check_backs_and_compensations_are_signed(
    producer: Producer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (f"whsec_{letter * 32}" for letter in "AB")
    monkeypatch.setenv("QUORUMLOG_SIGNING_SECRET", new)
    consumer = Consumer(tmp_path / "consumer.db")
    consumer.poisoned.add(2)
    async with consumer.serve() as url:
        producer.add(f"{url}/do?shop=ü", [1])
        producer.add(f"{url}/do", [2], failures_max=1, check_back=f"{url}/was_done", reverse=f"{url}/reverse")
        async with producer.relay(signing_secret=[old, new], headers={url: {"Webhook-Id": "mine"}}):
            await until(lambda: consumer.effects() == [1] and consumer.effects("reversed") == [2])
    assert "/was_done" in consumer.requests


async def test_each_call_gets_the_headers_of_its_own_url(
    producer: Producer,
    endpoints: Endpoints,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The servers quote the token in their errors."""
    caplog.set_level(logging.DEBUG, "quorumlog")
    url = endpoints.url
    headers = {f"{url}/{name}": {"Authorization": f"Bearer secret-{name}"} for name in ("stock", "shop")}
    monkeypatch.setenv("QUORUMLOG_OUTBOX_HEADERS", json.dumps(headers))
    endpoints.answer = lambda request: (
        409 if request.path == "/stock/was_done" else 500,
        f"not {request.headers.get('Authorization', '').removeprefix('Bearer ')}",
    )
    producer.add(
        f"{url}/stock/do", [1], failures_max=1, check_back=f"{url}/stock/was_done", reverse=f"{url}/shop"
    )
    producer.add(f"{url}/other", [2])
    async with producer.relay():
        await until(lambda: endpoints.bodies("/shop"))
    assert {(each.path, each.headers.get("Authorization")) for each in endpoints.requests} == {
        ("/stock/do", "Bearer secret-stock"),
        ("/stock/was_done", "Bearer secret-stock"),
        ("/shop", "Bearer secret-shop"),
        ("/other", None),
    }
    assert producer.status().stuck[0].reason == f"{url}/shop: HTTP 500: not ***"
    assert "secret" not in str(producer.select("SELECT * FROM quorumlog_outbox")) + caplog.text


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("url", "setting", "address"),
    [
        ("rabbitmq://orders", "rabbitmq", "amqp://me:secret@{}/"),
        ("rabbitmq://orders", "rabbitmq", "amqp://me:secret/x@{}/"),
        ("rabbitmq://orders", "rabbitmq", "amqp://me:#secret@{}/"),
        ("rabbitmq://orders", "rabbitmq", "amqp://me:[secret]@{}/"),
        ("rabbitmq://orders", "rabbitmq", "me:secret@{}"),
        ("kafka://orders", "kafka", "me:secret@{}"),
        ("topic://orders", "coordinator", "http://me:secret@{}"),
    ],
)
async def test_the_password_of_a_broker_is_not_shown(
    producer: Producer, caplog: pytest.LogCaptureFixture, url: str, setting: str, address: str
) -> None:
    caplog.set_level(logging.DEBUG)
    producer.add(url, [1])
    async with producer.relay(**{setting: address.format(f"127.0.0.1:{free_port()}")}):
        await until(lambda: producer.status().stuck)
    assert "secret" not in f"{producer.status()} {caplog.text}"


async def test_a_broker_without_an_address(producer: Producer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORUMLOG_RABBITMQ", raising=False)
    producer.add("rabbitmq://orders", [1])
    async with producer.relay():
        await until(lambda: producer.status().stuck)
    assert "set QUORUMLOG_RABBITMQ to amqp://" in producer.status().stuck[0].reason
