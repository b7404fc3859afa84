"""Credentials are masked, other text is kept, and a suggested command keeps users' text as text."""

import json
import shlex

import pytest

from quorumlog import Message, Saga, SyncCoordinator
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.redaction import redact, redact_fields, redact_json, redact_url, secrets_of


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


CODES = """
    cvv cvc CVV2 cvc2 csc cardCVV card_cvv cardcvc card_code securityCode card-security-code
    CardVerificationValue pin PIN cardPin pin_code pincode new_pin pinNumber pin_confirmation pins
    otp otp_code OTPCode smsOtp totp hotp one_time_password oneTimeCode mfa_code 2fa_code twoFactorCode
    verification_code auth_code passcode password newPassword db_pwd client_secret
"""
HARMLESS = """
    shipping mapping pinned spin opinion ping footprint recvcount code zip_code status_code card_last4 fa
    pin_attempts otp_length otp_id otp_sent_at cvc_check cvv_result_code
"""


@pytest.mark.parametrize("name", CODES.split())
def test_a_code_is_masked_in_any_form(name: str) -> None:
    for value in ("737", 737, 737.0, [7, "37"], {"value": 737}):
        assert "7" not in redact_json(json.dumps([{"order": {name: value}}]))
    for text in (f"a=1&{name}=737&b=2", f'{{"{name}": 737, "a": ', f"<{name}>737</{name}>", f"{name}: 737"):
        assert "7" not in redact_json(text) + redact_json(json.dumps({"body": text}))


@pytest.mark.parametrize("name", HARMLESS.split())
def test_a_name_that_only_resembles_a_code_is_shown(name: str) -> None:
    text = json.dumps({name: [737, "737"], "body": f"{name}=737"})
    assert redact_json(text) == text


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ({"card": {"code": 737, "month": 12}}, {"card": {"code": "***", "month": 12}}),
        ({"otp": {"digits": [7], "attempts": 2}}, {"otp": {"digits": ["***"], "attempts": 2}}),
        ({"token": 737, "apiKey": 737, "pin": None}, {"token": "***", "apiKey": "***", "pin": None}),
        ("card[cvc]=737&card%5Bcvc%5D=737&amount=5", "card[cvc]=***&card%5Bcvc%5D=***&amount=5"),
        ("user=ada password='a b' token=a=b", "user=ada password=*** token=***"),
        (json.dumps({"body": json.dumps({"pin": "a b"})}), '{"body": "{\\"pin\\": ***}"}'),
    ],
)
def test_only_the_code_is_masked(value: object, shown: object) -> None:
    assert json.loads(redact_json(json.dumps(value))) == shown


def test_other_numbers_and_prose_are_shown() -> None:
    numbers = dict.fromkeys(["max_tokens", "session_id", "auth_amount", "key", "price_per_token"], 7)
    text = json.dumps(numbers | {"token": {"amount": 7}, "note": "Wrong PIN: try again", "has_pin": True})
    assert redact_json(text) == text


def test_a_value_without_a_name_goes_by_its_step_or_event() -> None:
    assert redact_json("737", "otp") == redact_json('"737"', "generate_pin") == '"***"'
    for text in ('"sent"', "true", '{"receipt": 737}'):
        assert redact_json(text, "send_otp") == text
    assert redact_json('{"code": 737}', "send_otp") == '{"code": "***"}'


def test_a_program_gets_a_refusal_with_its_codes() -> None:
    text = "pin=1234 is wrong"
    assert redact(text, secrets_of({"X-Pin": "1234"}, ["/?pin=1234"])) == text
    assert redact_fields(text) == "pin=*** is wrong"
