"""Credentials are masked, other text is kept, and a suggested command keeps users' text as text."""

import shlex

import pytest

from quorumlog import Message, Saga, SyncCoordinator
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.redaction import redact, redact_json, redact_url, secrets_of


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("http://a/pay?key=k&n=1: 500", "http://a/pay?key=***&n=***: 500"),
        ("for url 'https://u:p@ss@a/b?c2VjcmV0=='.", "for url 'https://***@a/b?***'."),
        ("<p>Cannot POST /pay?key=k</p>", "<p>Cannot POST /pay?key=***</p>"),
        ("http://a/rpc?method=pay&key=k", "http://a/rpc?method=pay&key=***"),
        ("http://u:p@a:1,http://u:q@b:1", "http://***@a:1,http://***@b:1"),
        ("Why?Ask ada@example.com, or http://a/@ada?", "Why?Ask ada@example.com, or http://a/@ada?"),
    ],
)
def test_urls_in_a_text(text: str, shown: str) -> None:
    assert redact(text) == redact(shown) == shown


def test_a_url_may_have_spaces() -> None:
    assert redact_url('http://a/pay?key=two "words"') == "http://a/pay?key=***"


def test_values_that_a_response_quotes() -> None:
    secrets = secrets_of(
        {"Authorization": "Bearer a&b=", "X-Shop": "acme"}, ["/?k=0123%2F456789abcdef&n=large"]
    )
    text = "a&amp;b= and 0123/456789abcdef are wrong, and acme has no large one"
    assert redact(text, secrets) == "*** and *** are wrong, and acme has no large one"


@pytest.mark.parametrize(
    "name", ["X-Auth", "Authorization", "apiKey", "X-Api-Key", "access_key_id", "sig", "db_pass", "sessionId"]
)
def test_a_short_value_is_masked_if_its_name_suggests_a_credential(name: str) -> None:
    assert secrets_of({name: "1234"}, []) == secrets_of({}, [f"/?{name}=1234"]) == ["1234"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, "1000") for name in ("credit", "author", "assignee", "design", "passengers", "keyword")),
        ("date", "2026-12-24"),
        ("X-Tenant", "acme-europe"),
        ("Content-Type", "application/json"),
        *((name, "0123456789abcdef") for name in ("order_id", "orderId", "X-Request-ID", "Idempotency-Key")),
    ],
)
def test_a_refusal_keeps_values_that_are_no_credentials(name: str, value: str) -> None:
    assert secrets_of({name: value}, [f"/?{name}={value}"]) == []


def test_transactions_and_errors_show_no_credentials() -> None:
    url = "http://a/pay?key=SECRET"
    assert "SECRET" not in repr((Saga().step(url), Message(check_back=url)))
    for options in ({"token": "SECRET\n# renewed"}, {"urls": "http://any:SECRET\u2100@a"}):
        with pytest.raises(ValueError, match=r"token|URL") as caught:
            SyncCoordinator(**options)
        assert "SECRET" not in str(caught.value)


def test_an_id_stays_an_operand() -> None:
    assert shlex.split(tx_command("show", "a;b$(c)'"))[3:] == ["a;b$(c)'"]
    assert tx_command("done", "--coordinator=x", "01/action", options="--reason TEXT") == (
        "quorumlog tx done --reason TEXT -- --coordinator=x 01/action"
    )


def test_json_that_cannot_be_parsed_keeps_its_password_masked() -> None:
    assert "hunter2" not in redact_json('{"password": "hunter2", "n": ' + "1" * 5_000 + "}")
    assert "hunter2" not in redact_json('{"password": "hunter2", "n": ')


def test_json_keeps_its_numbers_as_they_are_written() -> None:
    text = '[0.1000000000000000055511, 1e999, -0, 1.50, {"é": [true, null, "1", NaN], "": {}}]'
    assert redact_json(text) == text
