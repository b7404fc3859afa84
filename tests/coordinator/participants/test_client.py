"""Calls to services that the test has started. There are no other connections."""

import asyncio
import errno
import gzip
import socket
from ipaddress import ip_address

import aiohappyeyeballs
import pytest
from aiohttp import web

from coordinator.participants import client
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.transaction import Result
from tests.coordinator.samples import request_to


class Service:
    """A participant whose answers come from the test."""

    def __init__(self):
        self.requests = []
        self.bodies = []
        self.answer = lambda: web.Response(text="done")
        self.port = 0

    async def handle(self, request):
        self.requests.append(request)
        self.bodies.append(await request.text())
        return self.answer()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"


class Names:
    """A resolver with changing answers."""

    def __init__(self, **names):
        self.names = names
        self.asked = []

    async def look_up(self, name):
        self.asked.append(name)
        return [ip_address(text) for text in self.names[name]]


@pytest.fixture
def own_ports():
    """The ports on loopback where services of this test listen."""
    return set()


@pytest.fixture
async def service(own_ports):
    service = Service()
    runner = web.ServerRunner(web.Server(service.handle), shutdown_timeout=0)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    service.port = runner.addresses[0][1]
    own_ports.add(service.port)
    yield service
    await runner.cleanup()


@pytest.fixture
def connections(monkeypatch, own_ports):
    """The requested addresses. Only connections to the services of the test are real."""
    connect, race = asyncio.BaseEventLoop.create_connection, aiohappyeyeballs.start_connection
    asked = []

    def check(places):
        asked.extend(places)
        if any(host != "127.0.0.1" or port not in own_ports for host, port in places):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "this is no service of the test")

    async def create_connection(loop, protocol_factory, host, port, **options):
        check([(host, port)])
        return await connect(loop, protocol_factory, host, port, **options)

    async def start_connection(addr_infos, **options):
        check([info[4][:2] for info in addr_infos])
        return await race(addr_infos, **options)

    monkeypatch.setattr(asyncio.BaseEventLoop, "create_connection", create_connection)
    monkeypatch.setattr(aiohappyeyeballs, "start_connection", start_connection)
    return asked


@pytest.fixture
async def start(connections):
    """Starts participants, and closes them at the end."""
    started = []

    async def start(allowed, **options):
        participants = Participants(allowed, **options)
        await participants.start()
        started.append(participants)
        return participants

    yield start
    for participants in started:
        await participants.close()


@pytest.fixture
async def participants(start):
    return await start(AllowList(["127.0.0.1"]))


@pytest.fixture
async def advance_clock(monkeypatch):
    """Moves the loop's clock forward, so that a long timeout expires exactly when the test wants it to."""
    loop = asyncio.get_running_loop()

    def advance(seconds):
        before = loop.time
        monkeypatch.setattr(loop, "time", lambda: before() + seconds)

    return advance


async def test_a_call_arrives_as_it_should(service, participants):
    request = request_to(f"{service.url}/pay?a=%2f+1", payload='{"名": 30}', headers={"X-Tenant": "a"})
    answer = await participants.call(request)
    assert (answer.result, answer.status, answer.body, answer.detail) == (Result.DONE, 200, "done", "")
    [received] = service.requests
    assert received.method == "POST"
    assert received.raw_path == "/pay?a=%2f+1&gid=g1&trans_type=saga&branch_id=01&op=action"
    assert service.bodies == ['{"名": 30}']
    assert received.headers["Content-Type"] == "application/json"
    assert received.headers["X-Tenant"] == "a"
    assert received.headers["Accept-Encoding"] == "identity"
    assert received.headers["x-quorumlog-epoch"] == "7"
    assert received.headers["x-quorumlog-attempt"] == "2"


async def test_a_call_without_payload_is_a_get(service, participants):
    await participants.call(request_to(service.url))
    [received] = service.requests
    assert received.method == "GET"


async def test_a_refusal_says_why(service, participants):
    service.answer = lambda: web.Response(status=409, text="no\x1b[31m money\n" + "!" * 1000)
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.status, answer.body) == (Result.REFUSED, 409, "")
    assert answer.detail.startswith("HTTP 409: no [31m money !!!")
    assert len(answer.detail) == 300


async def test_connections_are_kept_and_cookies_are_not(service, start, connections):
    participants = await start(AllowList(["pay"], look_up=Names(pay=["127.0.0.1"]).look_up))
    service.answer = lambda: web.Response(headers={"Set-Cookie": "a=1"})
    for _ in range(3):
        await participants.call(request_to(f"http://pay:{service.port}"))
    assert len(connections) == 1
    assert not any("Cookie" in received.headers for received in service.requests)


async def test_a_proxy_of_the_environment_is_not_used(service, start, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9/")
    participants = await start(AllowList(["127.0.0.1"]))
    assert (await participants.call(request_to(service.url))).result is Result.DONE


async def test_an_answer_says_how_long_it_took(service, start):
    times = iter((5.0, 5.25))
    participants = await start(AllowList(["127.0.0.1"]), now=lambda: next(times))
    assert (await participants.call(request_to(service.url))).duration_ms == 250


# --- answers that cannot be judged --------------------------------------------------------------------------


async def test_a_redirect_to_another_spelling_is_followed(service, participants):
    answers = [web.Response(status=308, headers={"Location": "/orders/"}), web.Response(status=201)]
    service.answer = lambda: answers.pop(0)
    answer = await participants.call(request_to(f"{service.url}/orders", payload="1"))
    assert (answer.result, answer.status) == (Result.DONE, 201)
    assert [asked.path for asked in service.requests] == ["/orders", "/orders/"]
    assert service.requests[0].query == service.requests[1].query
    assert service.bodies == ["1", "1"]


async def test_a_redirect_loop(service, participants):
    service.answer = lambda: web.Response(status=308, headers={"Location": "/again"})
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.status, len(service.requests)) == (Result.BAD_ANSWER, 308, 4)


async def test_a_redirect_elsewhere_is_not_followed(service, participants):
    service.answer = lambda: web.Response(status=302, headers={"Location": "/elsewhere"})
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.status) == (Result.BAD_ANSWER, 302)
    assert "redirect" in answer.detail
    assert len(service.requests) == 1


@pytest.mark.parametrize(
    ("status", "result"), [(200, Result.BAD_ANSWER), (409, Result.REFUSED), (500, Result.BAD_ANSWER)]
)
async def test_an_answer_that_is_too_large_is_no_success(service, participants, status, result):
    service.answer = lambda: web.Response(status=status, text="a" * (2**20 + 1))
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.status, answer.is_unclear) == (result, status, status == 200)
    assert answer.detail == f"HTTP {status}: an answer of more than 1 MiB, which was not read"


@pytest.mark.parametrize(
    ("said", "result"), [("SUCCESS", Result.DONE), ("FAILURE", Result.REFUSED), ("?", Result.BAD_ANSWER)]
)
async def test_a_long_answer_is_read_but_not_kept(service, participants, said, result):
    service.answer = lambda: web.json_response({"trace": "a" * 65537, "dtm_result": said})
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.body, answer.is_unclear) == (result, "", said == "?")


async def test_the_largest_answer(service, participants):
    service.answer = lambda: web.Response(text="a" * 65536)
    answer = await participants.call(request_to(service.url))
    assert (len(answer.body), answer.detail) == (65536, "")


@pytest.mark.parametrize(("status", "result"), [(200, Result.BAD_ANSWER), (409, Result.REFUSED)])
async def test_a_compressed_answer_is_no_success(service, participants, status, result):
    """It is not decompressed: a small answer could fill the memory."""
    body = gzip.compress(b"sold out")
    service.answer = lambda: web.Response(status=status, body=body, headers={"Content-Encoding": "gzip"})
    answer = await participants.call(request_to(service.url))
    assert (answer.result, answer.status, answer.body) == (result, status, "")
    assert "compressed" in answer.detail


DATE = "Sun, 06 Nov 1994 08:49:37 GMT"


@pytest.mark.parametrize(
    ("status", "headers", "backoff_s"),
    [
        (429, {"Retry-After": "15"}, 15),
        (503, {"Retry-After": "0"}, 0),
        (503, {"Retry-After": "9" * 5000}, 3600),
        (503, {"Retry-After": "Sun, 06 Nov 1994 08:50:37 GMT", "Date": DATE}, 60),
        (503, {"Retry-After": "Sun, 06 Nov 1994 08:48:37 GMT", "Date": DATE}, 0),
        (503, {"Retry-After": "Fri, 31 Dec 9999 23:59:59 GMT"}, 3600),
        (521, {"Retry-After": "Sun Nov  6 08:50:37 1994", "Date": DATE}, 60),
        (503, {"Retry-After": f"Sun, 06 Nov {'9' * 30} 08:50:37 GMT"}, 0),
        (503, {"Retry-After": "²"}, 0),
        (503, {"Retry-After": "-5"}, 0),
        (503, {"Retry-After": "soon"}, 0),
        (503, {}, 0),
        (500, {"Retry-After": "15"}, 0),
    ],
)
async def test_retry_after(service, participants, status, headers, backoff_s):
    service.answer = lambda: web.Response(status=status, headers=headers)
    answer = await participants.call(request_to(service.url))
    assert (answer.status, answer.retry_after_s) == (status, backoff_s)


@pytest.fixture
async def raw_service(own_ports):
    """Starts a service that sends the given bytes and closes the connection. With None, it is silent."""
    servers, writers = [], []

    async def start(answer, *, repeat=False, asked=None):
        async def serve(reader, writer):
            writers.append(writer)
            await reader.readuntil(b"\r\n\r\n")
            if asked is not None:
                asked.set()
            if answer is None:
                return
            writer.write(answer)
            try:
                while repeat:
                    writer.write(answer[-1000:])
                    await writer.drain()
            except ConnectionError:
                pass
            writer.close()

        servers.append(await asyncio.start_server(serve, "127.0.0.1", 0))
        port = servers[-1].sockets[0].getsockname()[1]
        own_ports.add(port)
        return f"http://127.0.0.1:{port}"

    yield start
    for writer in writers:
        writer.close()
    for server in servers:
        server.close()


@pytest.mark.parametrize(
    ("answer", "result", "detail"),
    [
        (b"hello\r\n\r\n", Result.BAD_ANSWER, "not HTTP"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"a" * 100_000, Result.BAD_ANSWER, "not HTTP"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz", Result.BAD_ANSWER, "not HTTP"),
        (b"", Result.UNREACHABLE, "the connection broke"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nab", Result.UNREACHABLE, "not completed"),
    ],
)
async def test_a_broken_answer(raw_service, participants, answer, result, detail):
    found = await participants.call(request_to(await raw_service(answer)))
    assert (found.result, found.was_sent) == (result, True)
    assert detail in found.detail


async def test_an_endless_answer(raw_service, participants):
    url = await raw_service(b"HTTP/1.1 200 OK\r\n\r\n" + b"a" * 1000, repeat=True)
    answer = await participants.call(request_to(url))
    assert answer.is_unclear and "1 MiB" in answer.detail


async def test_no_answer(raw_service, participants, advance_clock):
    asked = asyncio.Event()
    calling = asyncio.create_task(participants.call(request_to(await raw_service(None, asked=asked))))
    await asked.wait()
    advance_clock(60)
    answer = await calling
    assert (answer.result, answer.was_sent) == (Result.TIMEOUT, True)
    assert answer.detail == "no complete answer within 60 s"


async def test_no_connection_in_time(start):
    async def look_up(name):
        await asyncio.Event().wait()

    participants = await start(AllowList(["pay"], look_up=look_up))
    answer = await participants.call(request_to("http://pay/", timeout_s=0.1))
    assert (answer.result, answer.was_sent) == (Result.TIMEOUT, False)
    assert answer.detail == "no connection within 0.1 s"


async def test_https_does_not_speak_to_a_server_without_it(service, participants):
    answer = await participants.call(request_to(service.url.replace("http:", "https:")))
    assert (answer.result, answer.was_sent) == (Result.UNREACHABLE, False)
    assert "SSL" in answer.detail
    assert not service.requests


# --- whom it connects to ------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "169.254.169.254", "2130706433", "me@10.0.0.1"])
async def test_an_address_that_is_not_allowed_is_not_connected_to(start, connections, host):
    participants = await start(AllowList(["10.0.0.0/8"]))
    answer = await participants.call(request_to(f"http://{host}/"))
    assert (answer.result, answer.was_sent) == (Result.FORBIDDEN, False)
    assert answer.detail
    assert connections == []


async def test_exactly_the_address_that_was_checked_is_connected_to(service, start, connections):
    names = Names(pay=["10.0.0.1", "127.0.0.1", "169.254.169.254"])
    participants = await start(AllowList(["127.0.0.0/8"], look_up=names.look_up))
    answer = await participants.call(request_to(f"http://pay:{service.port}/"))
    assert answer.result is Result.DONE
    assert connections == [("127.0.0.1", service.port)]
    assert names.asked == ["pay"]
    assert service.requests[0].headers["Host"] == f"pay:{service.port}"


async def test_a_name_is_checked_again_for_each_call(service, start, connections):
    names = Names(pay=["127.0.0.1"])
    participants = await start(AllowList(["pay"], look_up=names.look_up))
    assert (await participants.call(request_to(f"http://pay:{service.port}/"))).result is Result.DONE
    names.names["pay"] = ["169.254.169.254"]
    answer = await participants.call(request_to(f"http://pay:{service.port}/"))
    assert answer.result is Result.FORBIDDEN
    assert "--participant-allow 169.254.169.254" in answer.detail
    assert len(connections) == 1


@pytest.mark.parametrize("host", ["127.0.0.1", "pay", "[::ffff:127.0.0.1]"])
async def test_the_cluster_is_not_called(service, start, connections, host):
    allowed = AllowList(["127.0.0.1", "pay"], look_up=Names(pay=["127.0.0.1"]).look_up)
    allowed.deny_own([("::", service.port)])
    participants = await start(allowed)
    answer = await participants.call(request_to(f"http://{host}:{service.port}/"))
    assert answer.result is Result.FORBIDDEN
    assert "belongs to this cluster" in answer.detail
    assert connections == []


async def test_nobody_listens(participants, own_ports):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
    own_ports.add(port)
    answer = await participants.call(request_to(f"http://127.0.0.1:{port}/"))
    assert (answer.result, answer.was_sent) == (Result.UNREACHABLE, False)
    assert answer.detail == "no connection: connection refused"


async def test_a_name_without_address(start):
    async def look_up(name):
        raise OSError(-2, "Name or service not known")

    participants = await start(AllowList(["pay"], look_up=look_up))
    answer = await participants.call(request_to("http://pay/"))
    assert (answer.result, answer.was_sent) == (Result.UNREACHABLE, False)
    assert answer.detail == "no connection: Name or service not known"


@pytest.mark.parametrize("others", [{"payload": "\ud800"}, {"gid": "\ud800"}, {"headers": {"Host": "x"}}])
async def test_what_cannot_be_sent_is_not_sent(service, participants, others):
    answer = await participants.call(request_to(service.url, **others))
    assert answer.result is Result.FORBIDDEN
    assert not service.requests


# --- registered services ------------------------------------------------------------------------------------


class Registry:
    """Services with changing instances."""

    def __init__(self, **services):
        self.services = services

    async def find(self, name):
        return self.services.get(name, [])


async def test_a_registered_service_is_called_at_its_address(service, start, connections):
    registry = Registry(pay=[f"127.0.0.1:{service.port}"])
    participants = await start(AllowList(["127.0.0.1"]), find_service=registry.find)
    answer = await participants.call(request_to("http://pay.quorumlog.alt/take?a=%2f+1"))
    assert answer.result is Result.DONE
    [received] = service.requests
    assert received.raw_path.startswith("/take?a=%2f+1&gid=g1")
    assert received.headers["Host"] == f"127.0.0.1:{service.port}"


async def test_the_next_instance_is_tried_if_one_is_not_there(service, start, own_ports):
    registry = Registry()
    participants = await start(AllowList(["127.0.0.1"]), find_service=registry.find)
    with socket.socket() as silent:  # nobody listens there
        silent.bind(("127.0.0.1", 0))
        gone = f"127.0.0.1:{silent.getsockname()[1]}"
        own_ports.add(silent.getsockname()[1])
        registry.services["pay"] = [gone, f"127.0.0.1:{service.port}"]
        for _ in range(4):
            assert (await participants.call(request_to("http://pay.quorumlog.alt/"))).result is Result.DONE
        registry.services["pay"] = [gone]
        answer = await participants.call(request_to("http://pay.quorumlog.alt/"))
    assert answer.result is Result.UNREACHABLE
    assert answer.detail == f"{gone}: no connection: connection refused"
    assert len(service.requests) == 4


async def test_the_next_instance_is_tried_if_one_is_silent(service, start, monkeypatch, advance_clock):
    """Its machine is off, and its lease has not ended yet."""
    monkeypatch.setattr(client, "INSTANCE_CONNECT_S", 15)

    async def look_up(name):
        if name == "off":
            advance_clock(15)
            await asyncio.Event().wait()
        return [ip_address("127.0.0.1")]

    registry = Registry(pay=[f"off:{service.port}", f"on:{service.port}"])
    participants = await start(AllowList(["127.0.0.1"], look_up=look_up), find_service=registry.find)

    def answer():
        advance_clock(15)  # the limit is for the connection alone
        return web.Response()

    service.answer = answer
    for _ in range(2):
        assert (await participants.call(request_to("http://pay.quorumlog.alt/"))).result is Result.DONE
    assert len(service.requests) == 2


async def test_a_service_without_instances_is_unreachable(start, connections):
    participants = await start(AllowList(["127.0.0.1"]))
    answer = await participants.call(request_to("http://pay.quorumlog.alt/"))
    assert (answer.result, answer.detail) == (
        Result.UNREACHABLE,
        "no instance of the service pay is registered",
    )


async def test_the_rules_apply_to_the_address_of_an_instance(service, start, connections):
    registry = Registry(pay=[f"127.0.0.1:{service.port}"], odd=[f"2130706433:{service.port}"])
    participants = await start(AllowList([f"127.0.0.1:{service.port - 1}"]), find_service=registry.find)
    for name, reason in (("pay", f"--participant-allow 127.0.0.1:{service.port}"), ("odd", "192.0.2.1")):
        answer = await participants.call(request_to(f"http://{name}.quorumlog.alt/"))
        assert answer.result is Result.FORBIDDEN
        assert reason in answer.detail
    assert connections == []


# --- calls that are given up --------------------------------------------------------------------------------


@pytest.mark.parametrize("payload", ["", "{}"])
async def test_closing_ends_the_calls_in_flight(raw_service, participants, payload):
    asked = asyncio.Event()
    url = await raw_service(None, asked=asked)
    call = asyncio.create_task(participants.call(request_to(url, payload=payload)))
    await asked.wait()
    await participants.close()
    assert (await call).result is Result.UNREACHABLE
    assert (await participants.call(request_to(url))).result is Result.UNREACHABLE


async def test_a_cancelled_call_raises_only_that(raw_service, participants):
    asked = asyncio.Event()
    call = asyncio.create_task(participants.call(request_to(await raw_service(None, asked=asked))))
    await asked.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
