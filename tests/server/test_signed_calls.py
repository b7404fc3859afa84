"""A member signs its calls with the secrets of a file, and so does the library. One service verifies all."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from standardwebhooks import Webhook

from coordinator import runtime
from quorumlog import (
    Coordinator,
    Message,
    NotVerified,
    Refused,
    RolledBack,
    Run,
    Saga,
    Workflows,
    aiohttp_check_back,
    aiohttp_participant,
    create_table,
    sign_call,
    verify_call,
)
from quorumlog_server.coordinator import reloading
from quorumlog_server.coordinator.service import signing_keys
from raft import ConfigError
from tests.support.members import config_for, running
from tests.support.ports import free_port
from tests.support.signing_secrets import OTHER, SECRET


class Service:
    """A participant that notes the calls that it has verified, with our library and the official one."""

    def __init__(self, directory: Path) -> None:
        self.secret = SECRET
        self.file = directory / "secrets"
        self.coordinator = f"http://127.0.0.1:{free_port()}"
        self.url = ""
        self.calls: asyncio.Queue[str] = asyncio.Queue()
        self.last: tuple[str, Any] = ("", {})
        """The `webhook-id` and the verified query of the last call."""
        self.connect = partial(sqlite3.connect, directory / "service.db")
        create_table(self.connect)

    def app(self) -> web.Application:
        def refuse(cursor: Any) -> None:
            raise Refused("no")

        app = web.Application()
        app.router.add_post("/refuse", aiohttp_participant(self.connect, signing_secret=SECRET)(refuse))
        app.router.add_get("/check", aiohttp_check_back(self.connect, signing_secret=SECRET))
        app.router.add_route("*", "/{path:.*}", self._handle)
        return app

    async def _handle(self, request: web.Request) -> web.Response:
        if request.path == "/moved":
            raise web.HTTPPermanentRedirect("/do")
        method, headers, body = request.method, request.headers, await request.read()
        try:
            query = verify_call(
                method, request.path, request.query, headers, body, signing_secret=self.secret
            )
        except NotVerified as error:
            return web.json_response({"message": str(error)}, status=401)
        Webhook(self.secret).verify(body, dict(headers), json_parse=False)
        self.last = headers["webhook-id"], query
        self.calls.put_nowait(f"{method} {query['trans_type']} {query['op']}")
        if "phase2_url" in query:
            ids = {name: query[name] for name in ("gid", "trans_type", "branch_id")}
            async with Coordinator(self.coordinator) as coordinator:
                await coordinator.register(ids | {"url": query["phase2_url"]})
        return web.json_response({})

    async def expect(self, *calls: str) -> None:
        assert [await self.calls.get() for _ in calls] == [*calls]

    async def until_shown(self, gid: str, text: str) -> None:
        """Wait until what the coordinator shows of a transaction contains `text`."""
        async with aiohttp.ClientSession() as session:
            while True:
                async with session.get(f"{self.coordinator}/v1/transactions/{gid}") as response:
                    if text in await response.text():
                        return
                await asyncio.sleep(0.02)


@pytest.fixture
async def service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Service]:
    monkeypatch.setattr(reloading, "POLL_S", 0.02)
    service = Service(tmp_path)
    service.file.write_text(f"{SECRET}\n")
    config = config_for(
        tmp_path / "data",
        *("--listen-coordinator-urls", service.coordinator),
        *("--participant-allow", "127.0.0.1"),
        *("--coordinator-signing-secret-file", str(service.file)),
    )
    async with running(config), TestServer(service.app(), port=free_port()) as server:
        service.url = str(server.make_url("")).rstrip("/")
        yield service


async def test_a_restore_changes_no_webhook_id(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    def expect_redelivery(self: object, transaction: Any) -> None:
        transaction.restored_unix_s = 7

    def check_last_call() -> None:
        call_id, query = service.last
        assert query.pop("quorumlog_restored") == "7"
        assert (
            call_id == sign_call("POST", f"/do?{urlencode(query)}", b"", signing_secret=SECRET)["webhook-id"]
        )

    monkeypatch.setattr(runtime.Runtime, "_expect_redelivery", expect_redelivery)
    async with asyncio.timeout(60), Coordinator(service.coordinator, signing_secret=SECRET) as client:
        await client.run(Saga().step(f"{service.url}/do"))
        check_last_call()
        async with client.tcc() as tries:
            await tries.call(f"{service.url}/do")
            check_last_call()


async def test_what_barriers_are_told_changes_no_webhook_id(service: Service) -> None:
    def check_last_call(parameter: str) -> None:
        call_id, query = service.last
        assert query.pop(parameter) == "1"
        assert (
            call_id == sign_call("POST", f"/do?{urlencode(query)}", b"", signing_secret=SECRET)["webhook-id"]
        )

    do = f"{service.url}/do"
    async with asyncio.timeout(60), Coordinator(service.coordinator, signing_secret=SECRET) as client:
        with pytest.raises(RolledBack):
            await client.run(Saga().step(do, compensate=do).step(f"{service.url}/refuse"))
        await service.expect("POST saga action", "POST saga compensate")
        assert service.last[1].pop("quorumlog_no_record") == "ask"
        check_last_call("action_done")
        async with client.tcc() as tries:
            await tries.call(do)
        await service.expect("POST tcc try", "POST tcc confirm")
        check_last_call("quorumlog_needs_try")


@pytest.mark.slow
async def test_the_calls_of_each_kind_of_transaction_are_signed(service: Service) -> None:
    do = f"{service.url}/dö it?shop=a+b&shop=&x"
    async with asyncio.timeout(60), Coordinator(service.coordinator, signing_secret=SECRET) as client:
        saga = Saga(gid="ö&op=.+%41", branch_headers={"Webhook-Signature": "v1,AAAA", "webhook-id": "mine"})
        with pytest.raises(RolledBack, match=r"back: no$"):
            await client.run(saga.step(do, compensate=f"{service.url}/moved").step(f"{service.url}/refuse"))
        await service.expect("POST saga action", "POST saga compensate")

        plain = {"gid": "get", "trans_type": "saga", "steps": [{"action": do}], "payloads": [""]}
        await client._post("submit", plain)
        await service.expect("GET saga action")
        rpc = {"gid": "rpc", "protocol": "json-rpc", "steps": [{"action": f"{service.url}/rpc?method=take"}]}
        await client._post("submit", plain | rpc)
        await service.expect("POST saga action")

        async with client.tcc() as tries:
            await tries.call(do)
        await service.expect("POST tcc try", "POST tcc confirm")
        async with client.xa() as branches:
            await branches.call(do)
        await service.expect("POST xa action", "POST xa commit")

        flows = Workflows("shop", service.coordinator, signing_secret=SECRET).clone(1)

        @flows.workflow
        async def order(run: Run) -> None:
            await run.post(do, undo=do)
            await run.post(f"{service.url}/refuse")

        async with flows:
            with pytest.raises(RolledBack, match=r"back: no$"):
                await order.run("order")
        await service.expect("POST workflow action", "POST workflow compensate")


@pytest.mark.slow
async def test_a_check_back_is_signed(service: Service) -> None:
    message = Message(check_back=f"{service.url}/check", timeout_to_fail_s=1).step(f"{service.url}/do")
    async with asyncio.timeout(60), Coordinator(service.coordinator) as client:
        await client._post("prepare", message.to_wire())  # and the sender dies
        await service.until_shown(message.gid, "not committed")


@pytest.mark.slow
async def test_a_wrong_secret_is_shown_and_retried_until_the_file_has_the_right_one(service: Service) -> None:
    service.secret = OTHER
    saga = Saga(retry_interval_s=1).step(f"{service.url}/do")
    async with asyncio.timeout(60), Coordinator(service.coordinator) as client:
        await client.submit(saga)
        await service.until_shown(saga.gid, "share no signing secret")
        service.file.write_text(f"{SECRET}\n{OTHER}\n")
        await client.run(saga)
        await service.expect("POST saga action")


@pytest.mark.parametrize("text", [None, "", "# soon\n", "whsec_\n", "hunter2hunter2!\n"])
async def test_a_member_does_not_start_without_a_valid_secret(tmp_path: Path, text: str | None) -> None:
    if text is not None:
        (tmp_path / "secrets").write_text(text)
    with pytest.raises(ConfigError, match="--coordinator-signing-secret-file") as caught:
        async with signing_keys(str(tmp_path / "secrets")):
            pytest.fail("it has started")
    assert "hunter2" not in str(caught.value)
