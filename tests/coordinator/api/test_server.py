"""What is special about HTTP on the coordinator's port."""

import asyncio
import json

import pytest

from coordinator.api.app import Server, Settings, build_server
from coordinator.api.messages import Request, Response
from tests.support.coordinator.world import World
from tests.support.http_client import GET, HOST, LAST, POST, connected


async def fail(request: Request) -> Response:
    raise KeyError("secret")


@pytest.mark.parametrize(
    ("sent", "status", "applied"),
    [
        (GET.replace(HOST, b""), 400, "no"),
        (POST.replace(b" 4", b" 1048577") + b"\r\n", 413, "no"),
        (LAST, 500, "unknown"),
    ],
)
async def test_errors_of_the_server_say_what_was_applied(sent: bytes, status: int, applied: str) -> None:
    async with connected(Server(lambda _: fail)) as (reader, writer):
        writer.write(sent)
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    assert (int(head.split()[1]), json.loads(body)["applied"]) == (status, applied)


async def test_a_connection_too_many_may_be_retried(monkeypatch) -> None:
    monkeypatch.setattr("coordinator.api.app.CONNECTIONS_MAX", 0)
    async with connected(Server(lambda _: fail)) as (reader, _):
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    assert (int(head.split()[1]), json.loads(body)["retry"]) == (429, True)


async def test_a_request_is_carried_out_though_its_client_leaves() -> None:
    left, done = asyncio.Event(), asyncio.Event()

    async def wait(request: Request) -> Response:
        writer.close()
        await left.wait()
        done.set()
        return Response(b"")

    server = Server(lambda _: wait)
    async with connected(server) as (reader, writer):
        writer.write(GET)
        await reader.read()
        while server.connections:  # noqa: ASYNC110 - the loop must turn
            await asyncio.sleep(0)
        left.set()
        await done.wait()


async def test_repeated_headers_of_a_trace_context_are_joined() -> None:
    first = {"tracestate": "a=1", "authorization": "first"}
    repeated = [("tracestate", "b=2"), ("authorization", "second")]
    request = Request("GET", "/v1/transactions", headers=first, repeated_headers=repeated)
    async with World() as world:
        build_server(world.living.coordinator, Settings(check_url=lambda url: None)).begin(request)
    assert request.headers == {"tracestate": "a=1,b=2", "authorization": "first"}
