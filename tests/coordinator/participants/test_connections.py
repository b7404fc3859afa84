"""The connection pool with many kinds of servers, which the test starts on loopback."""

import asyncio
import socket
import ssl
import struct
import subprocess
from ipaddress import ip_address

import pytest

from coordinator.participants import connections as module
from coordinator.participants.connections import Broken, Connections, NoConnection, NotHttp, Origin, calls_max
from tests.support.certificates import (
    make_certificate,
    make_intermediate_authority,
    make_plain_authority,
)

REQUEST = b"GET / HTTP/1.1\r\nHost: test\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


LOOPBACK = [ip_address("127.0.0.1")]


@pytest.fixture
async def pool():
    connections = Connections(None, 1000)
    yield connections
    connections.close()


@pytest.fixture
async def serve():
    """Starts a server that calls `handle(reader, writer)` for each connection. Returns its address."""
    servers, writers = [], []

    async def start(handle, tls=None):
        async def handle_one(reader, writer):
            writers.append(writer)
            await handle(reader, writer)

        servers.append(await asyncio.start_server(handle_one, "127.0.0.1", 0, ssl=tls))
        return Origin("127.0.0.1", servers[-1].sockets[0].getsockname()[1], False)

    yield start
    for server in servers:
        server.close()
    for writer in writers:
        writer.transport.abort()


@pytest.fixture
def body_begun(monkeypatch):
    """An event that is set when the first part of a body has arrived."""
    begun = asyncio.Event()
    on_body = module._Connection.on_body

    def note(connection, data):
        on_body(connection, data)
        begun.set()

    monkeypatch.setattr(module._Connection, "on_body", note)
    return begun


def answering(*answers):
    """Answers the requests of a connection in order, each in one piece, and counts the connections."""

    async def handle(reader, writer):
        handle.connections += 1
        for answer in answers:
            try:
                await reader.readuntil(b"\r\n\r\n")
            except asyncio.IncompleteReadError:
                return
            writer.write(answer)

    handle.connections = 0
    return handle


@pytest.mark.parametrize("status", [b"100 Continue", b"103 Early Hints"])
async def test_an_interim_answer_is_not_the_answer(pool, serve, status):
    interim = b"HTTP/1.1 " + status + b"\r\nLink: x\r\n\r\n"
    place = await serve(answering(interim + interim + OK))
    async with asyncio.timeout(30):
        reply = await pool.exchange(place, LOOPBACK, REQUEST)
    assert (reply.status, reply.headers, reply.body) == (200, {b"content-length": b"2"}, b"ok")


async def test_connections_have_tcp_keepalive(pool, serve):
    await pool.exchange(await serve(answering(OK, OK)), LOOPBACK, REQUEST)
    [connection] = pool._open
    assert connection._transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_data_after_an_answer_is_not_the_next_answer(pool, serve):
    begun = b"HTTP/1.1 409 Conflict\r\nContent-Encoding: gzip\r\nContent-Length: 7\r\n\r\n"
    handle = answering(OK + begun, OK)
    place = await serve(handle)
    for _ in range(2):
        reply = await pool.exchange(place, LOOPBACK, REQUEST)
        assert (reply.status, reply.headers, reply.body) == (200, {b"content-length": b"2"}, b"ok")
    assert handle.connections == 2


@pytest.mark.parametrize(("extra_bytes", "connections"), [(0, 1), (1_000_000, 2)])
async def test_over_tls_an_early_answer_does_not_delay_other_requests(
    tmp_path, serve, extra_bytes, connections
):
    key, certificate = tmp_path / "key", tmp_path / "certificate"
    command = [
        "openssl",
        "req",
        "-x509",
        "-nodes",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
    ]
    command += ["-keyout", str(key), "-out", str(certificate)]
    command += ["-subj", "/CN=x", "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(command, check=True, capture_output=True)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(certificate, key)
    client.load_verify_locations(certificate)
    handle = answering(OK, OK)
    place = (await serve(handle, server))._replace(is_tls=True)
    pool = Connections(client, 1000)
    for request in (REQUEST + b"x" * extra_bytes, REQUEST):
        async with asyncio.timeout(30):
            assert (await pool.exchange(place, LOOPBACK, request)).body == b"ok"
    assert handle.connections == connections
    pool.close()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("make_ca", [make_intermediate_authority, make_plain_authority])
async def test_any_ca_of_the_system_is_enough(tmp_path, pool, serve, monkeypatch, make_ca):
    make_ca(tmp_path)
    make_certificate(tmp_path, "server")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    place = (await serve(answering(OK), server))._replace(is_tls=True)
    assert (await pool.exchange(place, LOOPBACK, REQUEST)).body == b"ok"


async def test_a_connection_that_was_idle_for_long_is_not_used_again(pool, serve):
    handle = answering(OK, OK)
    place = await serve(handle)
    await pool.exchange(place, LOOPBACK, REQUEST)
    pool._idle[place][0].idle_since_s -= module.IDLE_CONNECTION_S
    await pool.exchange(place, LOOPBACK, REQUEST)
    assert handle.connections == 2


async def test_a_body_without_length_ends_with_the_connection(pool, serve):
    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nall of it")
        writer.close()

    reply = await pool.exchange(await serve(handle), LOOPBACK, REQUEST)
    assert reply.body == b"all of it"


async def test_a_body_without_length_is_not_complete_if_the_connection_breaks(pool, serve, body_begun):
    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nhalf of")
        await body_begun.wait()
        # Closing then resets the connection.
        linger = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.transport.abort()

    with pytest.raises(Broken):
        await pool.exchange(await serve(handle), LOOPBACK, REQUEST)


async def test_closing_completes_no_answer(pool, serve, body_begun):
    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nhalf of")

    exchange = asyncio.create_task(pool.exchange(await serve(handle), LOOPBACK, REQUEST))
    await body_begun.wait()
    pool.close()
    with pytest.raises(Broken):
        await exchange


@pytest.fixture(autouse=True)
def _this_machine_may_be_slow(monkeypatch):
    monkeypatch.setattr(module, "STALE_FAILS_WITHIN_S", 600)


@pytest.fixture
def cutting(serve):
    """Starts a server that answers the first request of each connection, and resets it at the second one,
    after sending `last`. It lists the requests of each connection."""

    async def start(last=b""):
        async def handle(reader, writer):
            requests = []
            handle.connections.append(requests)
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(OK)
            requests.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(last)
            await writer.drain()
            writer.transport.abort()

        handle.connections = []
        return await serve(handle), handle.connections

    return start


@pytest.mark.parametrize("last", [b"", b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n"])
async def test_a_request_on_a_stale_connection_is_retried(pool, cutting, last):
    place, connections = await cutting(last)
    for _ in range(3):
        assert (await pool.exchange(place, LOOPBACK, REQUEST)).body == b"ok"
    assert list(map(len, connections)) == [2, 2, 1]


async def test_a_request_is_sent_again_only_once(pool, serve):
    async def handle(reader, writer):
        handle.connections += 1
        await reader.readuntil(b"\r\n\r\n")
        if handle.connections == 1:
            writer.write(OK)
            await reader.readuntil(b"\r\n\r\n")
        writer.transport.abort()

    handle.connections = 0
    place = await serve(handle)
    await pool.exchange(place, LOOPBACK, REQUEST)
    with pytest.raises(Broken):
        await pool.exchange(place, LOOPBACK, REQUEST)
    assert handle.connections == 2


async def test_a_request_is_not_sent_again_if_its_answer_has_begun(pool, cutting):
    place, connections = await cutting(b"H")
    await pool.exchange(place, LOOPBACK, REQUEST)
    with pytest.raises(Broken):
        await pool.exchange(place, LOOPBACK, REQUEST)
    assert len(connections) == 1


async def test_a_request_is_not_sent_again_if_the_server_had_time_to_work(pool, cutting, monkeypatch):
    monkeypatch.setattr(module, "STALE_FAILS_WITHIN_S", 0)
    place, connections = await cutting()
    await pool.exchange(place, LOOPBACK, REQUEST)
    with pytest.raises(Broken):
        await pool.exchange(place, LOOPBACK, REQUEST)
    assert len(connections) == 1


async def test_a_connection_ends_with_the_address_of_its_name(pool, serve):
    handle = answering(OK, OK)
    place = await serve(handle)
    await pool.exchange(place, LOOPBACK, REQUEST)
    with pytest.raises(NoConnection):
        await pool.exchange(place, [ip_address("127.0.0.2")], REQUEST)
    await pool.exchange(place, LOOPBACK, REQUEST)
    assert handle.connections == 1


async def test_a_name_with_several_addresses_is_called_where_somebody_listens(pool, serve):
    handle = answering(OK, OK)
    place = await serve(handle)
    addresses = [ip_address("127.0.0.2"), *LOOPBACK]
    for _ in range(2):
        assert (await pool.exchange(place, addresses, REQUEST)).body == b"ok"
    assert handle.connections == 2  # the first only found out which address answers


async def test_the_number_of_calls_is_limited(serve, monkeypatch):
    """Whoever calls must keep to the limit. Another call fails at once, without being sent."""
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 2)
    assert calls_max() == 2
    pool = Connections(None, 1000)
    asked = asyncio.Semaphore(0)

    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        asked.release()

    place = await serve(handle)
    calls = [asyncio.create_task(pool.exchange(place, LOOPBACK, REQUEST)) for _ in range(2)]
    for _ in calls:
        await asked.acquire()
    with pytest.raises(NoConnection, match="2 calls in flight"):
        await pool.exchange(place, LOOPBACK, REQUEST)
    pool.close()
    assert [type(each) for each in await asyncio.gather(*calls, return_exceptions=True)] == [Broken, Broken]


async def test_idle_connections_make_room_for_others(serve, monkeypatch):
    monkeypatch.setattr(module, "CONNECTIONS_MAX", 3)
    pool = Connections(None, 1000)
    places = [await serve(answering(OK, OK)) for _ in range(5)]
    for place in places:
        await pool.exchange(place, LOOPBACK, REQUEST)
        assert len(pool._open) <= 3
    await asyncio.gather(*(pool.exchange(place, LOOPBACK, REQUEST) for place in places[:3]))
    assert len(pool._open) <= 3
    pool.close()


async def test_a_connection_with_an_unfinished_request_is_not_reused(pool, serve):
    handle = answering(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n")
    place = await serve(handle)
    large = b"POST / HTTP/1.1\r\nContent-Length: 20000000\r\n\r\n" + bytes(20_000_000)
    async with asyncio.timeout(30):
        assert (await pool.exchange(place, LOOPBACK, large)).status == 413
        assert (await pool.exchange(place, LOOPBACK, REQUEST)).status == 413
    assert handle.connections == 2


@pytest.mark.parametrize("status", [b"204 No Content", b"304 Not Modified"])
async def test_answers_that_never_have_a_body(pool, serve, status):
    handle = answering(b"HTTP/1.1 " + status + b"\r\nX: y\r\n\r\n", OK)
    place = await serve(handle)
    assert (await pool.exchange(place, LOOPBACK, REQUEST)).body == b""
    assert (await pool.exchange(place, LOOPBACK, REQUEST)).body == b"ok"
    assert handle.connections == 1


async def test_trailers_do_not_replace_headers(pool, serve):
    answer = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nA: 1\r\n\r\n2\r\nok\r\n0\r\nA: 2\r\n\r\n"
    reply = await pool.exchange(await serve(answering(answer)), LOOPBACK, REQUEST)
    assert (reply.headers[b"a"], reply.body) == (b"1", b"ok")


async def test_trailers_are_limited(pool, serve):
    answer = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nA: " + b"a" * 3_000_000
    with pytest.raises(NotHttp):
        async with asyncio.timeout(30):
            await pool.exchange(await serve(answering(answer)), LOOPBACK, REQUEST)


async def test_the_head_of_an_answer_is_acknowledged_at_once(pool, serve, monkeypatch):
    """Some servers send the body only then, and the system would take 40 ms."""
    head_came = asyncio.Event()
    on_headers_complete = module._Connection.on_headers_complete

    def note(connection):
        on_headers_complete(connection)
        head_came.set()

    monkeypatch.setattr(module._Connection, "on_headers_complete", note)
    acknowledges_at_once = []

    async def handle(reader, writer):
        for _ in range(4):
            await reader.readuntil(b"\r\n\r\n")
            head_came.clear()
            writer.write(OK.removesuffix(b"ok"))
            await head_came.wait()
            [connection] = pool._open
            client = connection._transport.get_extra_info("socket")
            acknowledges_at_once.append(client.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK))
            writer.write(b"ok")

    place = await serve(handle)
    for _ in range(4):
        await pool.exchange(place, LOOPBACK, REQUEST)
    assert acknowledges_at_once == [1] * 4
