"""HTTP/1.1 on one connection: the order of answers, the ends of messages, and what is refused."""

import asyncio
import json
from contextlib import suppress

import pytest

from ngrpc.http_server import HttpServer, HttpSettings
from ngrpc.http_server import connection as http
from ngrpc.http_server.messages import Request, Response
from tests.support.coordinator.world import virtually
from tests.support.http_client import GET, HOST, LAST, POST, connected

REQUEST_BYTES_MAX = 1 << 20
REFUSED = POST.replace(b"/b", b"/refused")


class Expected(Exception):
    status = 400


def make_server(begin, **settings) -> HttpServer:
    return HttpServer(
        begin,
        HttpSettings(body_bytes_max=REQUEST_BYTES_MAX, **settings),
        request_type=Request,
        answer_error=lambda error, _: Response(json.dumps({"error": str(error)}).encode(), error.status),
        expected_errors=(Expected,),
    )


async def echo(request: Request) -> Response:
    said = f"{request.method} {request.path} {request.query} {request.body.decode()}|"
    return Response(said.encode(), media_type="text/plain")


def begin(request: Request):
    if request.path == "/refused":
        raise Expected("refused")
    return echo


async def said_to(*pieces: bytes, handler=None, **settings) -> list[str]:
    """Send the input in pieces, and return all answers. The server must end the connection."""
    server = make_server(begin if handler is None else lambda _: handler, **settings)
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


@pytest.mark.parametrize("target", [b"/b?x=1", b"http://x:1/b?x=1", b"/b?x=1#part"])
async def test_the_forms_of_a_target(target: bytes) -> None:
    assert ends(await said_to(LAST.replace(b"/last", target))) == ["GET /b x=1 |"]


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
    async with connected(make_server(begin)) as (reader, writer):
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
    transport, connection = Transport(), make_server(begin)()
    connection.connection_made(transport)
    connection.data_received(GET * http.PIPELINED_MAX)
    assert transport.done == ["pause"]
    await connection.answering
    assert transport.done == ["pause", *["HTTP/1.1 200 OK"] * http.PIPELINED_MAX, "resume"]
    connection.connection_lost(None)


async def test_nothing_comes_before_an_earlier_answer() -> None:
    transport, connection = Transport(), make_server(begin)()
    connection.connection_made(transport)
    connection.data_received(GET + POST + b"Expect: 100-continue\r\n\r\n")
    assert transport.done == []
    connection.connection_lost(None)


async def test_half_a_body_is_forgotten_when_its_client_leaves() -> None:
    server = make_server(begin)
    connection = server()
    connection.connection_made(Transport())
    connection.data_received(POST + b"\r\nbo")
    assert server.bodies_bytes == 2
    connection.connection_lost(None)
    assert (server.bodies_bytes, server.connections) == (0, set())


# --- what is refused ----------------------------------------------------------------------------------------


async def test_a_refusal_does_not_wait_for_the_body() -> None:
    async with connected(make_server(begin)) as (reader, writer):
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
        (b"GET /a HTTP/1.1\r\n" + HOST * 2 + b"\r\n", 400, "duplicate Host header"),
        (b"CONNECT a:1 HTTP/1.1\r\n" + HOST + b"\r\n", 400, "not a proxy"),
        (POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400, "Transfer-Encoding"),
        (GET[:-2] + b"X: " + b"y" * 8 * http.HEAD_BYTES_MAX, 400, "the headers exceed"),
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


async def test_bodies_in_flight_share_a_limit() -> None:
    arrived, go_on = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        arrived.set()
        await go_on.wait()
        return await echo(request)

    server = make_server(lambda _: wait, bodies_bytes_max=6)
    async with connected(server) as (reader, writer), connected(server) as (others_reader, other):
        writer.write(POST + b"\r\nbody")
        await arrived.wait()
        other.write(POST + b"\r\nbody")
        assert (await others_reader.readline()).startswith(b"HTTP/1.1 429")
        go_on.set()
        assert (await reader.readuntil(b"|")).endswith(b"body|")
        other.write(POST + b"\r\nbody")
        assert b"200 OK" in await others_reader.readuntil(b"|")


async def test_idle_clients_time_out() -> None:
    (answer,) = await said_to(POST + b"\r\nbo", body_s_max=0.01)
    assert answer.startswith("400") and "did not arrive within" in answer
    assert await said_to(GET[:-2], idle_s_max=0.01) == []
    assert ends(await said_to(GET, idle_s_max=0.2)) == ["GET /a  |"]


async def test_a_body_is_refused_by_its_declared_size_or_when_its_chunks_exceed_the_limit() -> None:
    (answer,) = await said_to(POST.replace(b" 4", b" 9999999") + b"Expect: 100-continue\r\n\r\n")
    assert answer.startswith("413")
    chunk = b"%x\r\n%b\r\n" % (REQUEST_BYTES_MAX, bytes(REQUEST_BYTES_MAX))
    (answer,) = await said_to(
        POST.replace(b"Content-Length: 4", b"Transfer-Encoding: chunked"), b"\r\n", chunk * 2
    )
    assert answer.startswith("413")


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
    transport, connection = Abortable(), make_server(begin)()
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

    transport, connection = Abortable(), make_server(lambda _: slowly)()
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
    assert "internal error while handling GET /last" in caplog.text


@pytest.mark.slow
async def test_a_long_answer_waits_for_its_reader() -> None:
    made = 0

    async def pieces():
        nonlocal made
        while made < 999:
            made += 1
            yield b"x" * 100_000

    async def handler(_: Request) -> Response:
        return Response(pieces())

    async with connected(make_server(lambda _: handler)) as (reader, writer):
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


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_proxies_are_told_not_to_buffer_a_stream(version: bytes) -> None:
    async def pieces():
        yield b"a"

    async def handler(_: Request) -> Response:
        return Response(pieces())

    request = LAST.replace(b"1.1", version)
    assert "\r\nX-Accel-Buffering: no\r\n" in (await said_to(request, handler=handler))[0]
    assert "X-Accel-Buffering" not in (await said_to(request))[0]


async def test_a_stream_that_fails_resets_a_connection_of_http_1_0() -> None:
    async def pieces():
        yield b"a"
        raise Expected("no majority")

    async def handler(_: Request) -> Response:
        return Response(pieces())

    with pytest.raises(ConnectionResetError):
        await said_to(b"GET / HTTP/1.0\r\n\r\n", handler=handler)


@pytest.mark.parametrize("error", [Expected("no majority"), KeyError("defect")], ids=repr)
async def test_an_answer_that_fails_on_its_way_breaks_the_connection(error, caplog) -> None:
    async def pieces():
        yield b"a"
        raise error

    async def handler(_: Request) -> Response:
        return Response(pieces())

    async with connected(make_server(lambda _: handler)) as (reader, writer):
        writer.write(GET)
        whole = b""
        with suppress(ConnectionError):
            while piece := await reader.read(100):
                whole += piece
    assert not whole.endswith(b"0\r\n\r\n")
    [record] = caplog.records
    assert record.levelname == ("WARNING" if isinstance(error, Expected) else "ERROR")


async def test_a_request_is_carried_out_though_its_client_leaves() -> None:
    arrived, left, done = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        arrived.set()
        await left.wait()
        done.set()
        return await echo(request)

    server = make_server(lambda _: wait)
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

    server = make_server(lambda _: wait)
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
    server = make_server(lambda _: wait)
    async with connected(server) as (reader, writer):
        writer.write(LAST)
        await arrived.wait()
        await server.close(0)
        assert await reader.read() == b""


async def test_a_connection_too_many_is_refused() -> None:
    [answer] = await said_to(GET, connections_max=0)
    assert answer.startswith("429") and "limit of 0 connections" in answer


@pytest.mark.parametrize(("stalled_s_max", "stays"), [(100, False), (None, True)])
@pytest.mark.parametrize("is_pipeline_full", [True, False])
@virtually
async def test_a_blocked_connection(is_pipeline_full: bool, stalled_s_max, stays: bool) -> None:
    async def slowly(request: Request) -> Response:
        await asyncio.sleep(1_000 if is_pipeline_full else 0)
        return await echo(request)

    transport = Abortable()
    transport.pause_reading = lambda: None
    connection = make_server(lambda _: slowly, stalled_s_max=stalled_s_max, cancels_on_disconnect=True)()
    connection.connection_made(transport)
    connection.pause_writing()
    connection.data_received(GET * (http.PIPELINED_MAX if is_pipeline_full else 1))
    await asyncio.sleep(150)
    assert transport.is_open == stays
    connection.connection_lost(None)


async def test_cancelled_requests_give_their_memory_back() -> None:
    server = make_server(begin, cancels_on_disconnect=True)
    connection = server()
    connection.connection_made(Transport())
    connection.data_received((POST + b"\r\nbody") * 3)
    connection.connection_lost(None)
    await asyncio.wait([connection.answering])
    assert server.bodies_bytes == 0
