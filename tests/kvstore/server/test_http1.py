"""HTTP/1.1 on one connection: the order of answers, the ends of messages, and wrong requests."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus

import pytest

from kvstore.server import http1
from kvstore.server.http1 import Answer, Http1Server, Request

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
LAST = b"GET /last HTTP/1.1\r\nConnection: close\r\n\r\n"


async def echo(request: Request) -> Answer:
    return Answer(HTTPStatus.OK, f"{request.method} {request.path} {dict(request.query)}\n")


@asynccontextmanager
async def connected(
    answer: Callable[[Request], Awaitable[Answer]] = echo,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter, Http1Server]]:
    server = Http1Server(answer)
    listening = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*listening.sockets[0].getsockname())
    try:
        async with asyncio.timeout(30):
            yield reader, writer, server
    finally:
        writer.close()
        listening.close()
        server.close()


async def said_to(*pieces: bytes, answer: Callable[[Request], Awaitable[Answer]] = echo) -> list[str]:
    """Send the input in pieces, and return all answers. The server must close the connection."""
    async with connected(answer) as (reader, writer, _):
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        whole = (await reader.read()).decode()
        return [part.strip() for part in whole.split("HTTP/1.1 ")[1:]]


async def test_requests_are_answered_in_their_order() -> None:
    first, second, last = await said_to(GET + b"GET /b?x=1&x=2&y HTTP/1.1\r\n\r\n" + LAST)
    assert first.startswith("200 OK") and first.endswith("GET /a {}") and "close" not in first
    assert second.endswith("GET /b {'x': ['1', '2'], 'y': ['']}")
    assert last.endswith("GET /last {}") and "Connection: close" in last


async def test_a_request_may_come_byte_by_byte() -> None:
    (answer,) = await said_to(*(bytes([byte]) for byte in LAST))
    assert answer.endswith("GET /last {}")


async def test_a_connection_goes_on_after_an_answer() -> None:
    async with connected() as (reader, writer, _):
        for _ in range(3):
            writer.write(GET)
            assert (await reader.readuntil(b"{}\n")).startswith(b"HTTP/1.1 200")


async def test_head_has_no_body() -> None:
    (answer,) = await said_to(LAST.replace(b"GET", b"HEAD"))
    assert "Content-Length: 14" in answer and "{}" not in answer


async def test_an_upgrade_is_not_made() -> None:
    """curl --http2 requests an upgrade, but also accepts a normal answer."""
    (answer,) = await said_to(GET.replace(b"Host: x", b"Connection: Upgrade\r\nUpgrade: h2c"))
    assert answer.startswith("200 OK") and "Connection: close" in answer


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"no HTTP at all\r\n\r\n", 400),
        (b"GET /a\x00b HTTP/1.1\r\n\r\n", 400),
        (b"GET /a HTTP/1.1\r\nno header\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00", 400),  # TLS
        (b"GET /a HTTP/1.1\r\nx: " + b"y" * http1.UNANSWERED_BYTES_MAX, 413),
        (b"POST /a HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n" + b"y" * http1.UNANSWERED_BYTES_MAX, 413),
    ],
)
async def test_what_cannot_be_a_request_ends_the_connection(sent: bytes, status: int) -> None:
    (answer,) = await said_to(sent)
    assert answer.startswith(str(status))


async def test_a_failed_answer_is_told_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fail(request: Request) -> Answer:
        raise KeyError("secret")

    with caplog.at_level(logging.ERROR):
        (answer,) = await said_to(LAST, answer=fail)
    assert answer.startswith("500") and "secret" not in answer
    assert "/last could not be answered" in caplog.text


async def test_a_request_ends_when_its_client_leaves() -> None:
    begun, ended = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Answer:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    async with connected(wait) as (_, writer, server):
        writer.write(GET)
        await begun.wait()
        writer.close()
        await ended.wait()
        assert not server.connections


async def test_silent_connections_and_those_of_a_server_that_closes_are_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with connected() as (reader, writer, server):
        writer.write(GET)
        await reader.readuntil(b"{}\n")
        server.close()
        assert await reader.read() == b""
    monkeypatch.setattr(http1, "IDLE_S", 0.01)
    async with connected() as (reader, _, _):
        assert await reader.read() == b""
