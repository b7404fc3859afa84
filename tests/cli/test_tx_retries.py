"""`quorumlog tx` retries at the same address, which may be a load balancer or the only node."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog_cli.console.exits import Exit
from quorumlog_cli.tx import client, hedging
from tests.support.endpoints import silent_endpoint
from tests.support.ports import free_port

ANSWERS = {
    "ok": (200, {"node": "n1", "schedules": []}),
    "busy": (503, {"error": "no majority", "applied": "no", "retry": True}),
    "refuse": (409, {"error": "it is finished", "applied": "no", "retry": False}),
}
CALLS = {
    "read": lambda coordinator: coordinator.status(),
    "change": lambda coordinator: coordinator.resume(),
    "pause": lambda coordinator: coordinator.change_schedule("a", "pause"),
}


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch) -> None:
    monkeypatch.setattr(hedging, "BACKOFF_S", (0, 0, 0))


async def exit_status(call: str, script: str, *first_urls: str) -> Exit:
    """Call a server that must get exactly one request for each word of the script."""
    steps, seen = script.split(), []

    async def handle(request: web.Request) -> web.Response:
        seen.append(request)
        step = steps[len(seen) - 1]
        if step == "close":
            request.transport.close()
        if step in ("close", "hang"):
            await asyncio.wait([asked])
            return web.Response()
        status, body = ANSWERS[step]
        return web.json_response(body, status=status)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handle)
    async with TestServer(app, host="127.0.0.1", port=free_port()) as server:
        urls = ",".join([*first_urls, f"127.0.0.1:{server.port}"])
        coordinator = client.CoordinatorClient(urls, token="", timeout_s=60)
        asked = asyncio.create_task(asyncio.to_thread(CALLS[call], coordinator))
        await asyncio.wait([asked])
    error = asked.exception()
    assert len(seen) == len(steps), error
    return error.exit_status if error else Exit.OK


@pytest.mark.parametrize(
    ("call", "script", "expected"),
    [
        ("read", "close busy ok", Exit.OK),
        ("change", "busy close ok", Exit.OK),
        ("change", "refuse", Exit.REFUSED),
        ("change", "busy refuse", Exit.REFUSED),
        ("change", "busy busy busy busy", Exit.UNAVAILABLE),
        ("change", "close busy busy busy", Exit.UNKNOWN),
        ("change", "close refuse", Exit.UNKNOWN),
        ("pause", "close", Exit.UNKNOWN),
    ],
)
async def test_retries_at_one_address(call: str, script: str, expected: Exit) -> None:
    assert await exit_status(call, script) is expected


@pytest.mark.parametrize(("script", "expected"), [("hang ok", Exit.OK), ("hang refuse", Exit.UNKNOWN)])
async def test_a_response_that_never_arrives(monkeypatch, script: str, expected: Exit) -> None:
    monkeypatch.setattr(hedging, "RESEND_AFTER_SHARE", 0.001)
    monkeypatch.setattr(hedging, "BACKOFF_S", (0,))
    assert await exit_status("change", script) is expected


async def test_a_hung_node_does_not_hold_up_the_retries_at_another(monkeypatch) -> None:
    monkeypatch.setattr(client, "HEDGE_READ_AFTER_S", 0.01)
    with silent_endpoint() as hung:
        assert await exit_status("read", "busy ok", hung) is Exit.OK
