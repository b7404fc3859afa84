"""Credentials that are planted everywhere appear in no response, notice, metric, log or error.

The test asks every GET route that the API has, so it also covers routes that are added later.
"""

import asyncio
import logging
import re
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.api import app
from coordinator.attention import alerts
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.participants.protocol import Request
from quorumlog import Coordinator, Message, Saga, Tcc, TransactionError, Workflows, outbox
from quorumlog_server.coordinator import notices
from tests.support.members import config_for, running
from tests.support.ports import free_port

MARKER = "s3cr3t"
TOKEN = f"{MARKER}-of-the-operator"
QUERY = f"?k={MARKER}-in-a-query&{MARKER}-without-a-name"
HEADERS = {"Authorization": f"Bearer {MARKER}", "X-Shop": f"{MARKER}-in-a-header"}
WAYS = ("fail", "refuse", "move", "hang-up")


class Scene:
    """A participant that quotes its requests, and everything that was shown to anybody."""

    def __init__(self) -> None:
        self.shown: list[str] = []
        self.got: list[str] = []
        self.is_notified = asyncio.Event()

    async def answer(self, request: web.BaseRequest) -> web.Response:
        if request.path == "/hook":
            self.shown.append(await request.text())
            if "order" in self.shown[-1]:
                self.is_notified.set()
            return web.Response(status=500)
        self.got.append(f"{request.raw_path} {dict(request.headers)}")
        quoted = f"{request.query['k']} is wrong in {request.headers.get('X-Shop')} {self.got[-1]}"
        if request.path == "/hang-up":
            request.transport.abort()
        status = {"/refuse": 409, "/move": 302}.get(request.path, 500)
        return web.Response(status=status, text=quoted, headers={"Location": f"http://u:{MARKER}@a/{QUERY}"})

    async def ask(self, api: aiohttp.ClientSession, method: str, path: str, **options) -> str:
        async with api.request(method, path, **options) as response:
            self.shown.append(f"{path}: {await response.text()}")
        return self.shown[-1]


async def plant(scene: Scene, api: aiohttp.ClientSession, client: Coordinator, service: str) -> list[str]:
    """Make transactions fail in all ways, and return their ids."""
    url = {way: f"{service}/{way}{QUERY}" for way in WAYS} | {
        "down": f"http://127.0.0.1:{free_port()}/{QUERY}"
    }
    for way, called in url.items():
        saga = Saga(gid=way, branch_headers=HEADERS).step(called, compensate=called, check_back=called)
        await client.submit(saga)
        with pytest.raises(TransactionError) as caught:
            async with client.tcc(Tcc(gid=f"tcc-{way}", branch_headers=HEADERS)) as tries:
                await tries.call(called)
        scene.shown += [repr(saga), repr(caught.value)]
    for route in ("subscribe", "unsubscribe"):
        await scene.ask(api, "GET", f"/api/dtmsvr/{route}", params={"topic": route, "url": url["fail"]})
    message = Message(gid="message", check_back=url["fail"]).step("topic://subscribe")
    await scene.ask(api, "POST", "/api/dtmsvr/prepare", json=message.to_wire())
    waiting = Saga(gid="waiting", request_timeout_s=1).step(url["fail"]).to_wire() | {"wait_result": True}
    await scene.ask(api, "POST", "/api/dtmsvr/submit", json=waiting)
    for refused in (f"http://u:{MARKER}@a/", f"http://u:{MARKER}/@a/", f"http://192.0.2.1/{QUERY}"):
        await scene.ask(api, "POST", "/api/dtmsvr/submit", json=Saga().step(refused).to_wire())
    for gid in (*url, *(f"tcc-{way}" for way in url)):
        shown = ""
        while not re.search('"last_result": ?"', shown):
            shown = await scene.ask(api, "GET", f"/v1/transactions/{gid}")
    repair = {"step": "01/action", "url": url["move"], "reason": f"moved from {url['down']}"}
    assert "/move?k=***" in await scene.ask(api, "POST", "/v1/transactions/down/redirect", params=repair)
    await scene.ask(api, "GET", "/v1/status", headers={"Authorization": f"Bearer {MARKER}-is-unknown"})
    return [*url, *(f"tcc-{way}" for way in url), "message", "waiting"]


@pytest.mark.slow
async def test_no_credential_is_shown(tmp_path: Path, monkeypatch, caplog) -> None:
    routes, api_routes = [], app.api_routes
    monkeypatch.setattr(app, "api_routes", lambda *given: routes.extend(api_routes(*given)) or routes)
    monkeypatch.setattr(alerts, "SCAN_INTERVAL_S", 0.1)
    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.CRITICAL, "aiohttp.access")  # the participant's own log
    caplog.handler.setLevel(logging.DEBUG)
    scene = Scene()
    url, metrics = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    async with RawTestServer(scene.answer) as server:
        service = f"http://127.0.0.1:{server.port}"
        (tmp_path / "tokens").write_text(f"{TOKEN} operate ada\n")
        (tmp_path / "notify").write_text(f"0m {service}/hook{QUERY}\n")
        config = config_for(
            tmp_path / "n1",
            *("--listen-coordinator-urls", url, "--listen-metrics-urls", metrics),
            *("--participant-allow", "127.0.0.1", "--coordinator-token-file", str(tmp_path / "tokens")),
            *("--coordinator-notify-file", str(tmp_path / "notify")),
        )
        flows = Workflows("shop", url, token=TOKEN, attempts_max=1)

        @flows.workflow
        async def order(run) -> None:
            with suppress(Exception):
                await run.post(f"{service}/refuse{QUERY}")
            await run.post(f"{service}/fail{QUERY}", undo=f"{service}/fail{QUERY}")

        api = aiohttp.ClientSession(url, headers={"Authorization": f"Bearer {TOKEN}"})
        async with running(config), api, Coordinator(url, token=TOKEN) as client, flows:
            gids = [*await plant(scene, api, client, service), "order"]
            await order.start("order")
            await scene.is_notified.wait()
            for path in [route.path for route in routes if route.method == "GET"]:
                for gid in gids:
                    for query in ("", "?payloads=true", f"?gid={gid}", "?cat=topics&key=subscribe"):
                        await scene.ask(api, "GET", re.sub(r"\{\w+\}", gid, path) + query)
            masked = quote(f"{service}/fail?k=***&***", safe="")  # as listed
            assert "SUCCESS" in await scene.ask(
                api, "GET", f"/api/dtmsvr/unsubscribe?topic=subscribe&url={masked}"
            )
            async with aiohttp.ClientSession(metrics) as monitor:
                await scene.ask(monitor, "GET", "/metrics")
    assert any(QUERY in call and HEADERS["X-Shop"] in call for call in scene.got)
    assert any(r"\"Authorization\":\"***\"" in text for text in scene.shown)
    shown = [re.sub(r"^/\S*: ", "", text) for text in (*scene.shown, *caplog.text.splitlines())]
    assert [text for text in shown if MARKER in text] == []


async def test_what_a_participant_quotes_is_not_stored() -> None:
    participants = Participants(AllowList(["127.0.0.1"]))
    await participants.start()
    async with RawTestServer(Scene().answer) as server:
        url = f"http://127.0.0.1:{server.port}/fail{QUERY}"
        answer = await participants.call(Request(url, "a", "saga", "01", "action", "{}", HEADERS, 60, 1, 1))
        await participants.close()
    assert answer.detail.startswith("HTTP 500: *** is wrong in *** /fail?k=***")
    assert MARKER not in answer.detail


@pytest.mark.slow
async def test_the_relay_shows_no_credential(tmp_path: Path, caplog) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db")

    caplog.set_level(logging.CRITICAL, "aiohttp.access")
    async with RawTestServer(Scene().answer) as server:
        service = f"http://127.0.0.1:{server.port}"
        outbox.create_table(connect)
        with closing(connect()) as connection, connection:
            outbox.add(connection, f"{service}/fail{QUERY}")
        async with outbox.Relay(connect, headers={service: HEADERS}):
            while not (stuck := outbox.status(connect).stuck):  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.02)
    assert "is wrong" in stuck[0].reason
    assert MARKER not in f"{stuck} {caplog.text}"


@pytest.mark.parametrize(
    "line", [f"https://a/{MARKER}", f"0m https://u:{MARKER}\u2100@a/", f"0m /a {MARKER}"]
)
def test_a_mistake_in_the_notify_file_is_not_quoted(line: str) -> None:
    with pytest.raises(ValueError, match="line 1") as caught:
        notices.parse(line)
    assert MARKER not in str(caught.value)
