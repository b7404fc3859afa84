"""The headers of `run.post`, on the wire. tests/library/outbox/test_credentials.py has the rules."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Refused, Retry, RolledBack, Run, StepFailed, Workflows
from tests.support.ports import free_port

TOKEN = "Bearer 0123456789abcdef"


async def test_only_their_prefix_gets_them_and_no_error_quotes_them(url: str, caplog) -> None:
    seen = {}

    async def answer(request: web.Request) -> web.Response:
        given = seen[request.path] = request.headers.get("Authorization")
        if request.path == "/stock/moved":
            return web.Response(status=307, headers={"Location": "/elsewhere"})
        return web.Response(status=409 if request.path == "/stock/refuse" else 200, text=f"not with {given}")

    app = web.Application()
    app.router.add_post("/{path:.*}", answer)
    async with TestServer(app, port=free_port()) as server:
        at = str(server.make_url("")).rstrip("/")
        flows = Workflows("shop", url, headers={f"{at}/stock": {"Authorization": TOKEN}})

        @flows.workflow
        async def order(run: Run) -> None:
            await run.post(f"{at}/stock/take", undo=f"{at}/stockpile/back")
            await run.post(f"{at}/pay", undo=f"{at}/stock/back")
            with pytest.raises(StepFailed):
                await run.post(f"{at}/stock/moved", retry=Retry(attempts=1))
            await run.post(f"{at}/stock/refuse")
            raise Refused("not reached")

        async with flows:
            with pytest.raises(RolledBack, match="not with") as ended:
                await order.run("1")
    assert {path for path, given in seen.items() if given} == {
        f"/stock/{name}" for name in ("take", "back", "moved", "refuse")
    }
    assert {path for path, given in seen.items() if not given} == {"/stockpile/back", "/pay"}
    assert TOKEN[7:] not in str(ended.value) + caplog.text


def test_a_malformed_header_is_refused_at_once_without_its_value() -> None:
    with pytest.raises(ValueError, match="line break") as error:
        Workflows("shop", headers={"http://stock": {"Authorization": TOKEN + "\n"}})
    assert TOKEN not in str(error.value)
