"""What is special about HTTP on the ports of the store."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from http import HTTPStatus

import pytest

from kvstore.server.ports.http import StoreHttpServer
from ngrpc.http_server.messages import Request, Response, text_response
from tests.support.http_client import connected

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
LAST = b"GET /last HTTP/1.1\r\nConnection: close\r\n\r\n"


async def echo(request: Request) -> Response:
    return text_response(HTTPStatus.OK, f"{request.method} {request.path} {request.parameters()}\n")


async def said_to(*pieces: bytes, answer: Callable[[Request], Awaitable[Response]] = echo) -> list[str]:
    """Send the input in pieces, and return all answers. The server must close the connection."""
    async with connected(StoreHttpServer(answer)) as (reader, writer):
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        whole = (await reader.read()).decode()
        return [part.strip() for part in whole.split("HTTP/1.1 ")[1:]]


async def test_a_probe_needs_no_host() -> None:
    first, second, last = await said_to(GET[:-2] + GET[17:] + b"GET /b?x=1&x=2&y HTTP/1.1\r\n\r\n" + LAST)
    assert first.startswith("200 OK") and "X-Content-Type-Options: nosniff" in first
    assert second.endswith("GET /b {'x': ['1', '2'], 'y': ['']}")
    assert last.endswith("GET /last {}")


@pytest.mark.parametrize(
    ("sent", "status", "reason"),
    [
        (b"no HTTP at all\r\n\r\n", 400, "this is not HTTP/1.1"),
        (b"POST /a HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n", 413, "the body has more than 65536 bytes"),
    ],
)
async def test_errors_are_plain_text(sent: bytes, status: int, reason: str) -> None:
    (answer,) = await said_to(sent)
    assert answer.startswith(str(status)) and f"\r\n\r\n{reason}" in answer


async def test_a_failed_answer_is_told_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fail(request: Request) -> Response:
        raise KeyError("secret")

    with caplog.at_level(logging.ERROR):
        (answer,) = await said_to(LAST, answer=fail)
    assert answer.startswith("500") and "secret" not in answer
    assert "internal error while handling GET /last" in caplog.text


async def test_a_request_ends_when_its_client_leaves() -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    server = StoreHttpServer(wait)
    async with connected(server) as (_, writer):
        writer.write(GET)
        await begun.wait()
        writer.close()
        await ended.wait()
        assert not server.connections


async def test_connections_can_be_ended() -> None:
    server = StoreHttpServer(echo)
    async with connected(server) as (reader, writer):
        writer.write(GET)
        await reader.readuntil(b"{}\n")
        server.disconnect()
        assert await reader.read() == b""
