"""The HTTP client, with and without an event loop, and servers that behave in all the ways that they do."""

import asyncio
import errno
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from quorumlog import http
from quorumlog.http import HttpClient, Reply
from quorumlog.io import BlockingIo, LoopIo, run, run_outside_loop
from quorumlog.tls import TlsFiles
from quorumlog.workflows.journal import connection
from quorumlog.workflows.journal.connection import HttpTransport
from tests.support.certificates import make_certificate, make_intermediate_authority, make_plain_authority
from tests.support.endpoints import silent_endpoint
from tests.support.ports import free_port

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
FROM_FOLLOWER = OK.replace(b"Content-", b"quorumlog-role: follower\r\nContent-")

type Answer = bytes | None
"""What the server sends; None if it closes the connection without an answer."""


class Server:
    """Gives the next of its answers to each request."""

    def __init__(self, *answers: Answer) -> None:
        self.answers = list(answers)
        self.requests: list[str] = []
        self.connections = 0

    @asynccontextmanager
    async def running(self, tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
        port = free_port()
        # `async with` would wait for the connections that the client keeps open.
        with closing(await asyncio.start_server(self._serve, "127.0.0.1", port, ssl=tls)):
            yield f"{'https' if tls else 'http'}://127.0.0.1:{port}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = next(
                    int(line[16:]) for line in head.splitlines() if line.startswith(b"Content-Length: ")
                )
                self.requests.append((head + await reader.readexactly(length)).decode())
                answer = self.answers.pop(0)
                writer.write(answer or b"")
                if answer is None or b"Connection: close" in answer:
                    break
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()


type Send = Callable[..., Awaitable[Reply]]


@pytest.fixture(params=[LoopIo, BlockingIo])
async def send(request: pytest.FixtureRequest) -> AsyncIterator[Send]:
    client = HttpClient(request.param())

    async def send(url: str, timeout_s: float = 20, **options: Any) -> Reply:
        sending = client.request("POST", url, timeout_s=timeout_s, **options)
        return await (sending if request.param is LoopIo else asyncio.to_thread(run, sending))

    yield send
    await client.close()


async def test_a_request(send: Send) -> None:
    server = Server(OK)
    async with server.running() as url:
        reply = await send(f"{url}/ü b?x=1#part", params={"gid": "a&b"}, headers={"A": "b"}, body="ü")
    assert (reply, server.requests[0].splitlines()[0]) == (
        Reply(200, "ok"),
        "POST /%C3%BC%20b?x=1&gid=a%26b HTTP/1.1",
    )
    assert "\r\nA: b\r\n" in server.requests[0] and server.requests[0].endswith("\r\n\r\nü")


async def test_connections_stay_open(send: Send) -> None:
    server = Server(
        OK,
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK,
        b"HTTP/1.1 409 No\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nn\r\n1\r\no\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nuntil the end",
        OK,
    )
    async with server.running() as url:
        replies = [await send(url) for _ in range(5)]
    assert [tuple(reply[:2]) for reply in replies] == [
        (200, "ok"),
        (200, "ok"),
        (409, "no"),
        (200, "until the end"),
        (200, "ok"),
    ]
    assert server.connections == 2


@pytest.mark.parametrize("other_header", [b"", b"Server: a proxy\r\n"])
async def test_a_follower_is_recognized_by_both_parsers(send: Send, other_header: bytes) -> None:
    server = Server(FROM_FOLLOWER.replace(b"Content-", other_header + b"Content-"), OK)
    async with server.running() as url:
        assert [await send(url), await send(url)] == [
            Reply(200, "ok", is_from_follower=True),
            Reply(200, "ok"),
        ]
    assert server.connections == 1


async def test_retry_after_is_read_if_the_service_is_unavailable(send: Send) -> None:
    dated = b"Retry-After: Sun, 06 Nov 1994 08:50:37 GMT\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT"
    heads = [(429, b"retry-after: 7"), (503, dated), (503, b"Retry-After: \xff"), (500, b"Retry-After: 7")]
    server = Server(*(b"HTTP/1.1 %d No\r\n%b\r\nContent-Length: 0\r\n\r\n" % head for head in heads))
    async with server.running() as url:
        assert [(await send(url)).retry_after_s for _ in heads] == [7, 60, 0, 0]


async def test_a_connection_with_surplus_bytes_is_not_reused(send: Send) -> None:
    server = Server(OK + OK.replace(b"ok", b"no"), OK)
    async with server.running() as url:
        assert [await send(url), await send(url)] == [Reply(200, "ok")] * 2
    assert server.connections == 2


async def test_a_worker_moves_from_a_follower_to_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "LATE_S", 600)  # a health check would use up an answer
    first, second, leader = Server(FROM_FOLLOWER), Server(FROM_FOLLOWER), Server(OK, OK)
    batch = '{"commands": ["a step"]}'
    async with first.running() as one, second.running() as two, leader.running() as three:
        transport = HttpTransport([one, two, three], "", 10.0, TlsFiles())
        await transport.post("batch", batch)
        await transport._leader_search
        await transport.post("batch", batch)
        await transport.close()
    has_step = [["a step" in request for request in each.requests] for each in (first, second, leader)]
    assert has_step == [[True], [False], [False, True]]


async def test_a_connection_that_was_closed_while_idle(send: Send) -> None:
    """The request is sent again, but only if the connection had been idle."""
    server = Server(OK, None, OK, None, None)
    async with server.running() as url:
        assert [(await send(url)).text for _ in range(2)] == ["ok", "ok"]
        assert (server.connections, len(server.requests)) == (2, 3)
        reply = await send(url)
        assert (reply.status, reply.was_sent, len(server.requests)) == (0, True, 5)


async def test_a_connection_that_keepalive_has_found_dead_is_replaced() -> None:
    client, server = HttpClient(LoopIo()), Server(OK, OK)
    async with server.running() as url:
        await client.request("GET", url, timeout_s=20)
        [[idle]] = client._idle.values()
        idle.stream._writer.transport._fatal_error(OSError(errno.ETIMEDOUT, "Connection timed out"))
        assert (await client.request("GET", url, timeout_s=20)).text == "ok"
        await client.close()


@pytest.mark.parametrize("io", [LoopIo(), BlockingIo()])
async def test_connections_have_tcp_keepalive(io) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        stream = await io.connect("", server.getsockname(), None, io.now() + 20)
        own = stream._writer.get_extra_info("socket") if isinstance(io, LoopIo) else stream._socket
        assert own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 15
        await stream.close()


async def test_a_request_can_give_up_while_the_server_does_not_read_it(send: Send) -> None:
    answers = [False, False, True]
    with silent_endpoint() as silent:
        reply = await send(
            f"http://{silent}", 600, body="x" * (16 << 20), late_s=0, should_abort=lambda: answers.pop(0)
        )
    assert (reply, answers) == (Reply(0, http.NO_ANSWER_IN_TIME), [])


async def test_requests_at_the_same_time() -> None:
    """They wait for each other, so that a busy service has file descriptors left."""
    client, server = HttpClient(LoopIo(requests_max=2)), Server(*[OK] * 10)
    async with server.running() as url:
        sending = [client.request("GET", url, timeout_s=20) for _ in range(10)]
        assert {reply.text for reply in await asyncio.gather(*sending)} == {"ok"}
        assert server.connections == 2
        await client.close()
        assert await HttpClient(LoopIo(requests_max=0)).request("GET", url, timeout_s=0.01) == Reply(
            0, "too many concurrent requests (waited 0.0 s)", was_sent=False
        )


async def test_connections_of_another_process_or_loop_are_not_used(
    send: Send, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a fork both processes would read the same answers."""
    server = Server(OK, OK)
    async with server.running() as url:
        await send(url)
        for kind in (LoopIo, BlockingIo):
            monkeypatch.setattr(kind, "owner", lambda self: "another")
        await send(url)
    assert server.connections == 2


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (b"SSH-2.0-OpenSSH\r\n\r\n", "illegal status line"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nConnection: close\r\n\r\nhalf", "peer closed connection"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n" + b"x" * 99, "exceeds 0 MiB"),
        (b"HTTP/1.1 200", "no answer in time"),
    ],
)
async def test_answers_that_are_none(
    send: Send, monkeypatch: pytest.MonkeyPatch, answer: bytes, problem: str
) -> None:
    monkeypatch.setattr(http, "ANSWER_BYTES_MAX", 50)
    async with Server(answer).running() as url:
        reply = await send(url, timeout_s=0.5 if "in time" in problem else 20)
    assert (reply.status, reply.was_sent, problem in reply.text) == (0, True, True), reply


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("make_ca", [make_intermediate_authority, make_plain_authority])
async def test_https_needs_a_certificate_that_the_system_trusts(
    send: Send, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, make_ca
) -> None:
    make_ca(tmp_path)
    make_certificate(tmp_path, "server")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    async with Server(OK).running(tls) as url:
        refused = await send(url)
        assert (refused.status, refused.was_sent, "certificate is not trusted" in refused.text) == (
            0,
            False,
            True,
        )
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
        monkeypatch.setattr(http, "_default_tls_context", http._default_tls_context.__wrapped__)  # uncached
        assert (await send(url)).text == "ok"


async def test_nobody_listens(send: Send) -> None:
    reply = await send(f"http://127.0.0.1:{free_port()}")
    assert (reply.status, reply.was_sent, "refused" in reply.text or "Connect call failed" in reply.text) == (
        0,
        False,
        True,
    )


@pytest.mark.parametrize("url", ["a/b", "ftp://a/b", "http://", "http://user:secret@a/b"])
async def test_what_is_no_url(send: Send, url: str) -> None:
    with pytest.raises(ValueError, match="the address must be a URL like") as caught:
        await send(url)
    assert "secret" not in str(caught.value)


async def test_a_read_allocates_less_than_the_mmap_threshold_of_glibc() -> None:
    io = LoopIo()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        stream = await io.connect("localhost", listener.getsockname(), None, io.now() + 20)
        with listener.accept()[0] as server:
            server.sendall(OK)
            tracemalloc.start()
            try:
                assert await stream.receive(io.now() + 20) == OK
                _, peak_bytes = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
                await stream.close()
    assert peak_bytes < 128 << 10


@pytest.mark.parametrize("threads", [None, ThreadPoolExecutor(1)])
async def test_a_function_in_a_thread_sees_the_context_of_its_caller(
    threads: ThreadPoolExecutor | None,
) -> None:
    """`connect` may choose the database of a tenant by it."""
    tenant = ContextVar("tenant", default="")
    tenant.set("a")
    assert await LoopIo().call(tenant.get, threads) == "a"


def test_an_error_without_an_event_loop_has_no_other_one_before_it() -> None:
    """Its traceback would begin with "no running event loop", which is as it should be."""

    async def refuse() -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) as caught:
        run_outside_loop(refuse())
    assert caught.value.__context__ is None
