"""The requests to participants, and the meaning of their answers."""

import json
from typing import NamedTuple

import pytest

from coordinator.participants.protocol import (
    build_request,
    check_query,
    classify,
    is_unclear_response,
    reason,
    redirect,
)
from coordinator.participants.target import parse_url
from coordinator.transaction import Result
from quorumlog._protocol.headers import check_headers
from tests.coordinator.samples import request_to


class Message(NamedTuple):
    """An HTTP request."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes


def compose_for(url, **others):
    head, _, body = build_request(request_to(url, **others), parse_url(url)).partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    method, path, version = first.split(" ")
    assert version == "HTTP/1.1"
    return Message(method, path, dict(line.split(": ", 1) for line in lines), body)


def test_the_query_names_the_call():
    message = compose_for("http://pay/in")
    assert message.path == "/in?gid=g1&trans_type=saga&branch_id=01&op=action"
    assert (message.method, message.body) == ("GET", b"")
    assert "Content-Length" not in message.headers


def test_the_query_of_the_url_comes_first():
    assert compose_for("http://pay?a=%2f+&gid=x#y").path.startswith("/?a=%2f+&gid=x&gid=g1&")


def test_an_id_stays_one_parameter():
    assert "?gid=a%26op%3Dcancel%20%E6%94%AF%2F&" in compose_for("http://pay", gid="a&op=cancel 支/").path


def test_a_payload_may_be_no_text():
    payload = b"\x08\xff".decode("utf-8", "surrogateescape")
    assert compose_for("http://pay", payload=payload).body == b"\x08\xff"


def test_a_payload_is_posted_as_it_is():
    message = compose_for("http://pay", payload=' {"名": 1}')
    assert (message.method, message.body) == ("POST", ' {"名": 1}'.encode())
    assert message.headers["Content-Length"] == "11"


def test_a_decision_about_a_prepared_transaction_is_posted():
    message = compose_for("http://pay/in", trans_type="xa", op="commit")
    assert (message.method, message.body) == ("POST", b"")
    assert message.headers["Content-Length"] == "0"


def test_headers_of_the_transaction_go_along():
    headers = compose_for(
        "http://pay", headers={"content-type": "text/plain", "Authorization": "Bearer x"}
    ).headers
    assert headers == {
        "Host": "pay",
        "Accept": "*/*",
        "Accept-Encoding": "identity",
        "User-Agent": "quorumlog",
        "content-type": "text/plain",
        "Authorization": "Bearer x",
        "x-quorumlog-epoch": "7",
        "x-quorumlog-attempt": "2",
    }
    assert compose_for("http://pay").headers["Content-Type"] == "application/json"


@pytest.mark.parametrize(
    "headers",
    [
        {"X-A": "1\r\nHost: pay"},
        {"X-A": "1\n"},
        {"X-A": "\x00"},
        {"X-A\r\nHost": "pay"},
        {"X A": "1"},
        {"X-A:": "1"},
        {"": "1"},
        {"名": "1"},
        {"Host": "pay"},
        {"content-length": "0"},
        {"Transfer-Encoding": "chunked"},
        {"Connection": "close"},
        {"Proxy-Authorization": "x"},
        {"X-Quorumlog-Epoch": "99"},
    ],
)
def test_headers_that_would_change_the_request_are_refused(headers):
    with pytest.raises(ValueError):
        check_headers(headers)
    with pytest.raises(ValueError):
        compose_for("http://pay", headers=headers)


CALL = {"gid": "g1", "trans_type": "saga", "branch_id": "01", "op": "action"}


@pytest.mark.parametrize(
    "query", ["gid=g2", "trans_type=", "a=1&branch_id=02", "op=apples", "OP=apples", "op=action&%6fp=x"]
)
def test_a_url_that_would_confuse_a_barrier_is_refused(query):
    with pytest.raises(ValueError, match="the url has a parameter"):
        check_query(f"http://pay/in?{query}", CALL)


@pytest.mark.parametrize("query", ["", "operation=x&id=op", "gid=g1&op=action", "q=op%3Dx"])
def test_other_parameters_are_up_to_the_service(query):
    check_query(f"http://pay/in?{query}", CALL)


@pytest.mark.parametrize(
    ("status", "body", "result"),
    [
        (200, "", Result.DONE),
        (200, '{"dtm_result": "FAILURE"}', Result.REFUSED),
        (200, "ONGOING", Result.ONGOING),
        (201, '{"order": 1}', Result.DONE),
        (202, "", Result.DONE),
        (204, "", Result.DONE),
        (409, "", Result.REFUSED),
        (409, "ONGOING", Result.REFUSED),
        (409, '{"dtm_result": "SUCCESS"}', Result.REFUSED),
        (425, "", Result.ONGOING),
        (425, "FAILURE", Result.ONGOING),
        (303, "", Result.BAD_ANSWER),
        (404, "FAILURE", Result.BAD_ANSWER),
        (500, "", Result.BAD_ANSWER),
        (500, '{"dtm_result": "FAILURE"}', Result.BAD_ANSWER),
        (503, "ONGOING", Result.BAD_ANSWER),
    ],
)
def test_the_status_says_what_happened(status, body, result):
    assert classify(status, body) is result


@pytest.mark.parametrize(
    ("status", "body", "is_json_rpc", "is_unclear"),
    [
        (200, '{"data": {"dtm_result": "FAILURE"}}', False, True),
        (500, '{"data": {"dtm_result": "FAILURE"}}', False, False),
        (200, '{"result": {"status": "FAILURE"}}', True, True),
        (200, '{"dtm_result": "what?"}', True, True),
        (200, '{"error": {"code": -32603, "message": "CONNECTION FAILURE"}}', True, False),
    ],
)
def test_an_error_is_not_an_unclear_answer(status, body, is_json_rpc, is_unclear):
    assert classify(status, body, is_json_rpc=is_json_rpc) is Result.BAD_ANSWER
    assert is_unclear_response(status, body, is_json_rpc=is_json_rpc) == is_unclear


def test_the_reason_is_in_the_message():
    assert reason(409, '\ufeff{"message": "sold out"}') == "sold out"
    assert reason(409, r'{"error": "\u4f59\u989d"}') == 'HTTP 409: {"error": "余额"}'
    for unreadable in r'"\\u4f59"', r'"\ud800"', r'"\u202e"', r'"\u0022"':
        assert reason(409, unreadable) == f"HTTP 409: {unreadable}"
    for body in ("sold out", '{"message": 1}', "[" * 100_000):
        assert reason(409, body) == f"HTTP 409: {body}"


@pytest.mark.parametrize(
    ("status", "payload", "location", "destination"),
    [
        (308, "1", "/orders/", "http://shop:80/orders/?a=1"),
        (308, "1", "http://SHOP:80/v2?b=2", "http://shop:80/v2?b=2"),
        (307, "1", "/orders/?a=1&gid=g", "http://shop:80/orders/?a=1&gid=g"),
        (301, "", "orders/", "http://shop:80/orders/?a=1"),
        (301, "1", "/orders/", None),
        (303, "", "/orders/", None),
        (307, "1", "/login", None),
        (302, "", "/login", None),
        (308, "1", "", None),
        (308, "1", "https://shop/orders/", None),
        (308, "1", "//other/orders/", None),
        (308, "1", "http://shop:81/orders/", None),
        (308, "1", "http://[", None),
        (200, "1", "/orders/", None),
    ],
)
def test_redirects(status, payload, location, destination):
    url = "http://shop/orders?a=1"
    found = redirect(request_to(url, payload=payload), parse_url(url), status, location)
    assert (found and found.url) == destination


def test_a_redirected_call_names_itself_once():
    url = "http://shop/orders?a=1"
    first = compose_for(url).path
    destination = first.replace("orders?", "orders/?")
    for location in ("/orders/", destination):
        assert compose_for(redirect(request_to(url), parse_url(url), 308, location).url).path == destination


def test_json_rpc():
    url = "http://pay/rpc?method=trans%20in"
    message = compose_for(url, protocol="json-rpc", payload='{"amount": 30, "op": "x"}')
    assert (message.method, message.path) == ("POST", "/rpc?method=trans%20in")
    assert json.loads(message.body) == {
        "jsonrpc": "2.0",
        "method": "trans in",
        "id": "g1/01/action/2",
        "params": {"amount": 30, "gid": "g1", "trans_type": "saga", "branch_id": "01", "op": "action"},
    }
    assert "gid=g1" in compose_for("http://pay/in", protocol="json-rpc").path


def test_json_rpc_keeps_the_numbers_of_a_payload():
    payload = '\ufeff{"id": 9007199254740993, "rate": 0.12345678901234567891}\n'
    body = compose_for("http://pay?method=x", protocol="json-rpc", payload=payload).body
    assert b'"params": {"id": 9007199254740993, "rate": 0.12345678901234567891, "gid": "g1", ' in body
    assert b'"params": {"gid": "g1", ' in compose_for("http://pay?method=x", protocol="json-rpc").body


@pytest.mark.parametrize("payload", ["[1]", "{", "[" * 100_000])
def test_json_rpc_takes_objects_only(payload):
    with pytest.raises(ValueError):
        compose_for("http://pay?method=x", protocol="json-rpc", payload=payload)


@pytest.mark.parametrize(
    ("status", "body", "result"),
    [
        (200, '{"result": 1}', Result.DONE),
        (200, '{"result": 1, "error": null}', Result.DONE),
        (200, '{"error": {"code": -32901}}', Result.REFUSED),
        (200, '{"error": {"code": -32902}}', Result.ONGOING),
        (200, '{"error": {"code": -32603, "message": "FAILURE"}}', Result.REFUSED),
        (200, '{"error": {"code": -32603, "message": "CONNECTION FAILURE"}}', Result.BAD_ANSWER),
        (200, '{"error": {"code": []}}', Result.BAD_ANSWER),
        (200, '{"result": {"dtm_result": "FAILURE"}}', Result.REFUSED),
        (200, '{"result": "ONGOING"}', Result.ONGOING),
        (200, '{"id": "FAILURE-7/01/action/1", "result": 1}', Result.DONE),
        (200, r'{"id": "FAILURE-7/01/action/1", "result": "\u0046AILURE"}', Result.DONE),
        (200, r'{"result": "half a character: \ud83d"}', Result.DONE),
        (200, '{"error": {"code": -32603}}', Result.BAD_ANSWER),
        (200, '{"error": "x"}', Result.BAD_ANSWER),
        (200, "[]", Result.BAD_ANSWER),
        (200, "", Result.BAD_ANSWER),
        (200, "[" * 100_000, Result.BAD_ANSWER),
        (500, '{"result": 1}', Result.BAD_ANSWER),
        (409, "", Result.REFUSED),
    ],
)
def test_an_answer_of_json_rpc(status, body, result):
    assert classify(status, body, is_json_rpc=True) is result
