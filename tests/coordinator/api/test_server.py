"""HTTP/1.1 on one connection: the order of answers, the ends of messages, and what is refused."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from coordinator.api import server as http
from coordinator.api.messages import Handler, Request, Response
from coordinator.api.server import REQUEST_BYTES_MAX, Server
from coordinator.errors import BadRequest, Unavailable
from tests.coordinator.world import virtually

HOST = b"Host: x\r\n"
GET = b"GET /a HTTP/1.1\r\n" + HOST + b"\r\n"
LAST = b"GET /last HTTP/1.1\r\nConnection: close\r\n" + HOST + b"\r\n"
POST = b"POST /b?x=1 HTTP/1.1\r\nContent-Length: 4\r\n" + HOST
REFUSED = POST.replace(b"/b", b"/refused")


async def echo(request: Request) -> Response:
    said = f"{request.method} {request.path} {request.query} {request.body.decode()}|"
    return Response(said.encode(), media_type="text/plain")


def begin(request: Request) -> Handler:
    if request.path == "/refused":
        raise BadRequest("refused")
    return echo


@asynccontextmanager
async def connected(
    server: Server,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    listening = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*listening.sockets[0].getsockname())
    try:
        async with asyncio.timeout(30):
            yield reader, writer
    finally:
        writer.close()
        listening.close()
        await server.close(0)


async def said_to(*pieces: bytes, handler: Handler | None = None) -> list[str]:
    """Send the input in pieces, and return all answers. The server must end the connection."""
    server = Server(begin if handler is None else lambda _: handler)
    async with connected(server) as (reader, writer):
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        whole = (await reader.read()).decode()
    assert server.bodies_bytes == 0
    return [part.strip() for part in whole.split("HTTP/1.1 ")[1:]]


def ends(answers: list[str]) -> list[str]:
    return [answer.rpartition("\r\n")[2] for answer in answers]


# --- what arrives -------------------------------------------------------------------------------------------


async def test_requests_are_answered_in_their_order() -> None:
    answers = await said_to(GET + POST + b"\r\nbody" + GET * 2 * http.PIPELINED_MAX + LAST)
    assert ends(answers[:3]) == ["GET /a  |", "POST /b x=1 body|", "GET /a  |"]
    assert len(answers) == 2 * http.PIPELINED_MAX + 3
    assert "Connection: close" in answers[-1] and "Connection" not in answers[0]


async def test_a_request_may_come_byte_by_byte() -> None:
    answers = await said_to(*(bytes([byte]) for byte in POST + b"\r\nbody" + LAST))
    assert ends(answers) == ["POST /b x=1 body|", "GET /last  |"]


async def test_a_body_in_chunks_whose_trailer_is_no_header() -> None:
    async def show(request: Request) -> Response:
        return Response(request.body + b"".join(name.encode() for name in request.headers))

    head = b"POST /b HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n"
    answers = await said_to(head, b"2\r\nbo\r\n2\r\ndy\r\n0\r\nX-Late: 1\r\n\r\n", handler=show)
    assert ends(answers) == ["bodytransfer-encoding"]


@pytest.mark.parametrize("head", [b"GET /a HTTP/1.1\r\n", POST.removesuffix(HOST)])
async def test_an_offer_of_http_2_is_declined(head: bytes) -> None:
    """Java's client makes one with its first request."""
    offer = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAAAAIAAAAB\r\n"
    body = b"body" if head.startswith(b"POST") else b""
    answers = await said_to(head + offer + HOST + b"\r\n" + body + LAST)
    assert ends(answers) == ["POST /b x=1 body|" if body else "GET /a  |", "GET /last  |"]


async def test_a_client_may_ask_before_it_sends_a_body() -> None:
    async with connected(Server(begin)) as (reader, writer):
        writer.write(POST + b"Expect: 100-continue\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"body")
        assert (await reader.readuntil(b"|")).endswith(b"POST /b x=1 body|")
        writer.write(REFUSED + b"Expect: 100-continue\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 400 Bad Request\r\n"


async def test_http_1_0_ends_the_connection_unless_the_client_wants_more() -> None:
    old = b"GET /a HTTP/1.0\r\n"
    first, last = await said_to(old + b"Connection: keep-alive\r\n\r\n" + old + b"\r\n")
    assert "Connection: keep-alive" in first and "Connection: close" in last


async def test_head_has_no_body() -> None:
    (answer,) = await said_to(LAST.replace(b"GET", b"HEAD"))
    assert "Content-Length: 13" in answer and "|" not in answer


class Transport(asyncio.Transport):
    """Notes what the server does."""

    def __init__(self) -> None:
        super().__init__()
        self.done: list[str] = []

    def write(self, data: bytes) -> None:
        self.done.append(data.decode().splitlines()[0])

    def pause_reading(self) -> None:
        self.done.append("pause")

    def resume_reading(self) -> None:
        self.done.append("resume")

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        self.done.append("abort")


async def test_a_client_that_asks_too_much_must_wait() -> None:
    transport, connection = Transport(), Server(begin)()
    connection.connection_made(transport)
    connection.data_received(GET * http.PIPELINED_MAX)
    assert transport.done == ["pause"]
    await connection.answering
    assert transport.done == ["pause", *["HTTP/1.1 200 OK"] * http.PIPELINED_MAX, "resume"]
    connection.connection_lost(None)


async def test_nothing_comes_before_an_earlier_answer() -> None:
    transport, connection = Transport(), Server(begin)()
    connection.connection_made(transport)
    connection.data_received(GET + POST + b"Expect: 100-continue\r\n\r\n")
    assert transport.done == []
    connection.connection_lost(None)


async def test_half_a_body_is_forgotten_when_its_client_leaves() -> None:
    server = Server(begin)
    connection = server()
    connection.connection_made(Transport())
    connection.data_received(POST + b"\r\nbo")
    assert server.bodies_bytes == 2
    connection.connection_lost(None)
    assert (server.bodies_bytes, server.connections) == (0, set())


# --- what is refused ----------------------------------------------------------------------------------------


async def test_a_refusal_does_not_wait_for_the_body() -> None:
    async with connected(Server(begin)) as (reader, writer):
        writer.write(REFUSED + b"\r\nbo")
        answer = (await reader.read()).decode()  # after which the rest is read, but not kept
        assert answer.startswith("HTTP/1.1 400") and "Connection: close" in answer
        writer.write(b"dy" + GET)
        await writer.drain()


async def test_a_connection_stays_open_after_a_refusal_of_a_whole_request() -> None:
    answers = await said_to(REFUSED + b"\r\nbody" + LAST)
    assert [answer[:3] for answer in answers] == ["400", "200"]


@pytest.mark.parametrize(
    ("sent", "status", "reason"),
    [
        (b"no HTTP at all\r\n\r\n", 400, "Invalid method"),
        (b"\x16\x03\x01\x02\x00\x01\x00", 400, "Invalid method"),  # TLS
        (b"GET /a HTTP/1.1\r\n\r\n", 400, "the Host header is missing"),
        (b"GET /a HTTP/1.1\r\n" + HOST * 2 + b"\r\n", 400, "two Host headers"),
        (b"CONNECT a:1 HTTP/1.1\r\n" + HOST + b"\r\n", 400, "not a proxy"),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400, "Transfer-Encoding"),
        (GET[:-2] + b"X: " + b"y" * 8 * http.HEAD_BYTES_MAX, 400, "the headers have more than"),
        (
            POST.replace(b" 4", b" 9999999") + b"\r\n" + b"y" * (REQUEST_BYTES_MAX + 1),
            413,
            "the body has more",
        ),
    ],
)
async def test_what_ends_the_connection(sent: bytes, status: int, reason: str, caplog) -> None:
    first, answer = await said_to(GET + sent)
    assert ends([first]) == ["GET /a  |"]
    assert answer.startswith(str(status)) and reason in json.loads(ends([answer])[0])["error"]
    assert not caplog.records


async def test_bodies_in_flight_share_a_limit(monkeypatch) -> None:
    monkeypatch.setattr(http, "BODIES_BYTES_MAX", 6)
    arrived, go_on = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        arrived.set()
        await go_on.wait()
        return await echo(request)

    server = Server(lambda _: wait)
    async with connected(server) as (reader, writer), connected(server) as (others_reader, other):
        writer.write(POST + b"\r\nbody")
        await arrived.wait()
        other.write(POST + b"\r\nbody")
        assert (await others_reader.readline()).startswith(b"HTTP/1.1 429")
        go_on.set()
        assert (await reader.readuntil(b"|")).endswith(b"body|")
        other.write(POST + b"\r\nbody")
        assert b"200 OK" in await others_reader.readuntil(b"|")


async def test_idle_clients_time_out(monkeypatch) -> None:
    monkeypatch.setattr(http, "BODY_S_MAX", 0.01)
    (answer,) = await said_to(POST + b"\r\nbo")
    assert answer.startswith("400") and "did not arrive within" in answer
    monkeypatch.setattr(http, "IDLE_CONNECTION_S_MAX", 0.01)
    assert await said_to(GET[:-2]) == []
    assert ends(await said_to(GET)) == ["GET /a  |"]


class Abortable(asyncio.Transport):
    is_open = True

    def write(self, data: bytes) -> None:
        pass

    def is_closing(self) -> bool:
        return not self.is_open

    def abort(self) -> None:
        self.is_open = False


@pytest.mark.parametrize("requests", [0, 3])
@virtually
async def test_a_client_may_end_its_idle_connection_first(requests: int) -> None:
    """Go's does so 90 s after the last answer."""
    transport, connection = Abortable(), Server(begin)()
    connection.connection_made(transport)
    for _ in range(requests):
        await asyncio.sleep(60)
        connection.data_received(GET)
    await asyncio.sleep(91)
    assert transport.is_open
    await asyncio.sleep(60)
    assert not transport.is_open


@virtually
async def test_a_client_that_waits_for_its_answer_is_not_idle() -> None:
    async def slowly(request: Request) -> Response:
        await asyncio.sleep(300)
        return await echo(request)

    transport, connection = Abortable(), Server(lambda _: slowly)()
    connection.connection_made(transport)
    connection.data_received(GET)
    await asyncio.sleep(391)
    assert transport.is_open
    await asyncio.sleep(60)
    assert not transport.is_open


# --- answers ------------------------------------------------------------------------------------------------


async def test_an_internal_error_is_reported_and_logged(caplog) -> None:
    async def fail(_: Request) -> Response:
        raise KeyError("secret")

    (answer,) = await said_to(LAST, handler=fail)
    assert answer.startswith("500") and "secret" not in answer
    assert json.loads(ends([answer])[0])["applied"] == "unknown"
    assert "internal error while handling GET /last" in caplog.text


async def test_a_long_answer_waits_for_its_reader() -> None:
    made = 0

    async def pieces():
        nonlocal made
        while made < 999:
            made += 1
            yield b"x" * 100_000

    async def handler(_: Request) -> Response:
        return Response(pieces())

    async with connected(Server(lambda _: handler)) as (reader, writer):
        writer.write(LAST)
        await reader.readuntil(b"\r\n\r\n")
        assert made < 999
        assert (await reader.read()).endswith(b"\r\n0\r\n\r\n")
        assert made == 999


async def test_http_1_0_has_no_chunks() -> None:
    async def pieces():
        yield b"a"
        yield b"b"

    async def handler(_: Request) -> Response:
        return Response(pieces())

    assert ends(await said_to(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", handler=handler)) == ["ab"]


@pytest.mark.parametrize("error", [Unavailable("no majority", "no"), KeyError("defect")], ids=repr)
async def test_an_answer_that_fails_on_its_way_breaks_the_connection(error, caplog) -> None:
    async def pieces():
        yield b"a"
        raise error

    async def handler(_: Request) -> Response:
        return Response(pieces())

    async with connected(Server(lambda _: handler)) as (reader, writer):
        writer.write(GET)
        whole = b""
        with suppress(ConnectionError):
            while piece := await reader.read(100):
                whole += piece
    assert not whole.endswith(b"0\r\n\r\n")
    [record] = caplog.records
    assert record.levelname == ("WARNING" if isinstance(error, Unavailable) else "ERROR")


async def test_a_request_is_carried_out_though_its_client_leaves() -> None:
    arrived, left, done = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        arrived.set()
        await left.wait()
        done.set()
        return await echo(request)

    server = Server(lambda _: wait)
    async with connected(server) as (_, writer):
        writer.write(POST + b"\r\nbody")
        await arrived.wait()
        writer.close()
        while server.connections:  # noqa: ASYNC110 - the loop must turn
            await asyncio.sleep(0)
        left.set()
        await done.wait()
        while server.bodies_bytes:  # noqa: ASYNC110 - the loop must turn
            await asyncio.sleep(0)


async def test_a_server_that_stops_completes_what_it_has_begun() -> None:
    arrived, go_on = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        arrived.set()
        if request.path != "/last":
            await go_on.wait()
            return await echo(request)
        await asyncio.Event().wait()
        raise AssertionError

    server = Server(lambda _: wait)
    async with connected(server) as (idle, _), connected(server) as (reader, writer):
        writer.write(GET)
        await arrived.wait()
        closing = asyncio.create_task(server.close(30))
        assert await idle.read() == b""
        go_on.set()
        answer = await reader.read()
        assert answer.endswith(b"GET /a  |") and b"Connection: close" in answer
        await closing
    arrived.clear()
    server = Server(lambda _: wait)
    async with connected(server) as (reader, writer):
        writer.write(LAST)
        await arrived.wait()
        await server.close(0)
        assert await reader.read() == b""


async def test_a_connection_too_many_is_refused(monkeypatch) -> None:
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 0)
    [answer] = await said_to(GET)
    assert answer.startswith("429") and "limit of 0 connections" in answer
