"""`branch_headers` reach the participants with every call, and nobody else."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from quorumlog import Coordinator, Message, Rejected, RollingBack, Saga, Tcc, Xa
from tests.library.bank import Bank
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.town import Town

SECRET = "0123456789abcdef"
HEADERS = {"Authorization": f"Bearer {SECRET}", "X-Shop": " Zürich ", "content-type": "application/x+json"}
RECEIVED = [[f"Bearer {SECRET}"], ["Zürich"], ["application/x+json"]]


class Listener(Town):
    """A participant that only notes the headers of each call."""

    def app(self) -> web.Application:
        self.calls: asyncio.Queue[tuple[str, list[list[str]]]] = asyncio.Queue()
        app = web.Application()
        app.router.add_route("*", "/{what}", self.note)
        return app

    async def note(self, request: web.Request) -> web.Response:
        headers = [[value.strip() for value in request.headers.getall(name, [])] for name in HEADERS]
        self.calls.put_nowait((request.query["op"], headers))
        if request.query["op"] == "action" and request.query["trans_type"] == "xa":
            ids = {name: request.query[name] for name in ("gid", "trans_type", "branch_id")}
            async with Coordinator(request.query["dtm"].removesuffix("/api/dtmsvr")) as coordinator:
                await coordinator.register(ids | {"url": request.query["phase2_url"]})
        if request.path == "/moved":
            raise web.HTTPPermanentRedirect(self.url.replace("127.0.0.1", "localhost") + "/do")
        if request.path == "/echo":
            return web.Response(status=401, text=f"unknown token {SECRET}")
        return web.json_response(None)

    async def expect(self, *ops: str) -> None:
        async with asyncio.timeout(20):
            assert [await self.calls.get() for _ in ops] == [(op, RECEIVED) for op in ops]


@pytest.fixture
async def town(bank: Bank, tmp_path: Path) -> AsyncIterator[Listener]:
    town = Listener(bank)
    async with town.running(tmp_path / "state"):
        yield town


def client_of(town: Town) -> Coordinator:
    return Coordinator([*town.client._coordinator._nodes._router._urls], token="of-the-coordinator")


@pytest.mark.parametrize(("kind", "ops"), [(Tcc, ("try", "confirm")), (Xa, ("action", "commit"))])
async def test_both_phases_get_them(town: Listener, kind: Any, ops: tuple[str, str]) -> None:
    def run_blocking() -> None:
        with getattr(town.client, kind.KIND)(kind(branch_headers=HEADERS)) as phase:
            phase.call(f"{town.url}/do")

    await asyncio.to_thread(run_blocking)
    await town.expect(*ops)
    async with client_of(town) as client, getattr(client, kind.KIND)(kind(branch_headers=HEADERS)) as phase:
        await phase.call(f"{town.url}/do")
    await town.expect(*ops)


@pytest.mark.slow
async def test_a_check_back_and_its_message_get_them(town: Listener) -> None:
    message = Message(check_back=f"{town.url}/check", branch_headers=HEADERS, timeout_to_fail_s=1)
    async with client_of(town) as client:
        await client._post("prepare", message.step(f"{town.url}/do").to_wire())  # and the sender dies
    await town.expect("msg", "action")


@pytest.mark.parametrize("path", ["moved", "echo"])
async def test_they_follow_no_redirect_and_are_in_no_error(town: Listener, path: str) -> None:
    tcc = Tcc(branch_headers=HEADERS)
    async with client_of(town) as client:
        with pytest.raises(RollingBack) as caught:
            async with client.tcc(tcc) as tries:
                await tries.call(f"{town.url}/{path}", cancel_url=f"{town.url}/do")
        assert SECRET not in f"{caught.value} {tcc} {await client.find(tcc.gid)}"
    await town.expect("try", "cancel")


@pytest.mark.parametrize(
    "headers",
    [
        {"Authorization": f"Bearer {SECRET}\n"},
        {"Authorization": f"{SECRET}\ud800"},
        {"Authorization": SECRET.encode()},
        {f"Authorization: Bearer {SECRET}": ""},
        {"Host": SECRET},
    ],
)
async def test_invalid_ones_are_refused_before_anything_begins(headers: Any) -> None:
    fake = FakeCoordinator()
    async with fake.serve(nodes=1), Coordinator(fake.urls) as client:
        with pytest.raises(Rejected) as caught:
            async with client.tcc(Tcc(branch_headers=headers)):
                pytest.fail("the transaction has begun")
        assert SECRET not in str(caught.value)
        with pytest.raises(Rejected):
            await client.submit(Saga(branch_headers=headers).step("http://a/take"))
    assert fake.requests == []
