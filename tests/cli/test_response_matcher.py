"""Which bytes of a connection are the response that a test wants to lose."""

import pytest

from quorumlog_cli.testing.responses import Loss, ResponseMatcher

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6


def frame(kind, stream, payload=b"", flags=0):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def after(sent, loss, chunk_bytes=1000):
    matcher = ResponseMatcher()
    for start in range(0, len(sent), chunk_bytes):
        matcher.request(sent[start : start + chunk_bytes], [loss])
    return matcher


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000])
@pytest.mark.parametrize("response", [frame(DATA, 3, b"ok"), frame(HEADERS, 3, b"error", flags=5)])
def test_http2_only_the_response_on_the_matching_stream(chunk_bytes, response):
    loss = Loss(b"needle")
    sent = PREFACE + frame(DATA, 3, b"a nee") + frame(DATA, 1, b"hay") + frame(DATA, 3, b"dle")
    matcher = after(sent, loss, chunk_bytes)
    others = frame(SETTINGS, 0) + frame(PING, 0, bytes(8)) + frame(DATA, 1, b"x") + frame(HEADERS, 3, flags=4)
    assert matcher.response(others + response[:-1]) == []
    assert matcher.response(response[-1:]) == [loss]


def test_a_grpc_request_without_arguments_never_matches():
    assert after(PREFACE + frame(DATA, 1, bytes(5)), Loss(b"")).response(frame(DATA, 1, b"x")) == []


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_http1_the_final_response(chunk_bytes):
    loss = Loss(b"/submit")
    matcher = after(b"POST /submit HTTP/1.1\r\nExpect: 100-continue\r\n\r\n", loss, chunk_bytes)
    assert matcher.response(b"HTTP/1.1 100 Continue\r\n\r\n") == []
    assert matcher.response(b"HTTP/1.1 200 OK\r\n") == [loss]
    matcher.request(b"GET /query HTTP/1.1\r\n\r\n", [loss])
    assert matcher.response(b"HTTP/1.1 200 OK\r\n") == []


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
@pytest.mark.parametrize(
    ("loss", "matches"), [(Loss(b""), False), (Loss(b"/v1/"), True), (Loss(b"", repeats=True), True)]
)
def test_a_health_check_is_not_the_next_request(chunk_bytes, loss, matches):
    matcher = after(b"GET /v1/ready HTTP/1.1\r\n\r\n", loss, chunk_bytes)
    assert bool(matcher.response(b"HTTP/1.1 200 OK\r\n")) == matches
    matcher.request(b"POST /v1/submit HTTP/1.1\r\n\r\n", [loss])
    assert matcher.response(b"HTTP/1.1 200 OK\r\n") == [loss]
