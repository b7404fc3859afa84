"""What the page says about transactions of each kind, in a real browser, with a real node."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import aiohttp
import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Retry, Run, Workflows
from tests.support.browser import Browser
from tests.support.cluster.cluster import HANG_S
from tests.support.cluster.coordinators import Coordinators
from tests.support.coordinator.page import confirm

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Coordinators(tmp_path_factory.mktemp("node"), size=1) as cluster:
        cluster.start()
        asyncio.run(cluster.finish(HANG_S))
        yield cluster.urls[0]


@pytest.fixture
async def shop() -> AsyncIterator[str]:
    """The URL of a service whose paths are the statuses with which it answers."""

    async def answer(request: web.Request) -> web.Response:
        status = int(request.match_info["status"])
        return web.json_response({"error": "余额不足"} if status > 200 else {}, status=status)

    app = web.Application()
    app.router.add_route("*", "/{status}", answer)
    async with TestServer(app, host="127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.port}"


@asynccontextmanager
async def failing_grpc_server() -> AsyncIterator[str]:
    async def fail(request: bytes, context: grpc.aio.ServicerContext) -> None:
        await context.abort(grpc.StatusCode.INTERNAL, "no disk")

    methods = {"Pay": grpc.unary_unary_rpc_method_handler(fail)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("shop.Wallet", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def post(node: str, route: str, **body: object) -> None:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"{node}/api/dtmsvr/{route}", json=body) as sent,
    ):
        assert sent.ok, await sent.text()


async def submit(node: str, gid: str, *steps: tuple[str, str], **options: object) -> None:
    urls = [{"action": action, "compensate": compensate} for action, compensate in steps]
    body = {"gid": gid, "trans_type": "saga", "steps": urls, "payloads": [""] * len(urls)}
    await post(node, "submit", **body, **options)


async def text_of(browser: Browser, element: str) -> str:
    return await browser.run(f"document.getElementById('{element}').innerText")


async def rows(browser: Browser) -> list[list[str]]:
    cells = "[...row.cells].slice(0, 2).map((cell) => cell.textContent)"
    return await browser.run(f"[...document.querySelectorAll('#steps tbody tr')].map((row) => {cells})")


async def test_a_skipped_call_is_not_shown_as_done(browser: Browser, node: str, shop: str) -> None:
    await submit(
        node, "skip", (f"{shop}/500", f"{shop}/200"), (f"{shop}/409", f"{shop}/200"), retry_interval=99
    )
    await browser.open(f"{node}/#id=skip")
    await browser.wait_for_text("01/action: bad answer, 1 in a row", "#found")
    await browser.click("#found a")
    await browser.click("#repair")
    await browser.choose("#question [name=how]", "skip")
    await confirm(browser, "not needed")
    await browser.wait_for_text("rolled back 1 call was skipped", "#summary")
    assert await rows(browser) == [
        ["01/action", "skipped"],
        ["02/action", "refused"],
        ["02/compensate", "done"],
        ["01/compensate", "skipped"],
    ]
    summary = await text_of(browser, "summary")
    assert "some work may be committed, such as 01/action (skipped)" in summary and "余额不足" in summary
    await browser.open(f"{node}/#status=rolled-back&id=skip")
    await browser.wait_for_text("some work may be committed", "#found")
    assert browser.console == []


async def test_a_rollback_offers_only_its_compensation(browser: Browser, node: str, shop: str) -> None:
    await submit(node, "back", (f"{shop}/500", f"{shop}/502"), retry_interval=99, timeout_to_fail=1)
    await browser.open(f"{node}/#tx=back")
    await browser.wait_for_text("retries 01/compensate in", "#summary")
    [line] = [line for line in (await text_of(browser, "summary")).splitlines() if "01/action" in line]
    assert line.startswith("some work may be committed")
    await browser.click("#repair")
    offered = "[...document.querySelector('#question [name=step]').options].map((each) => each.value)"
    assert await browser.run(offered) == ["01/compensate"]


async def test_a_grpc_participant_that_a_retry_does_not_mend(browser: Browser, node: str) -> None:
    async with failing_grpc_server() as address, aiohttp.ClientSession() as session:
        await submit(node, "grpc", (f"{address}/shop.Wallet/Pay", ""), retry_interval=99)
        async with asyncio.timeout(HANG_S):
            while True:
                async with session.post(f"{node}/v1/transactions/grpc/retry") as answer:
                    if (await answer.json())["attention"]:
                        break
                await asyncio.sleep(0.1)
        await browser.open(f"{node}/#tx=grpc")
        await browser.wait_for_text(f"Repair grpc://{address}.", "#summary")
        await browser.click("#retry")
        await confirm(browser, "it may work")
        await browser.wait_for_text("grpc: ", "#notice")
        assert "needs attention" in await text_of(browser, "summary")


async def test_an_xa_transaction_from_its_first_phase_to_its_commit(
    browser: Browser, node: str, shop: str
) -> None:
    xa = {"gid": "xa", "trans_type": "xa"}
    await post(node, "prepare", **xa, timeout_to_fail=600, retry_interval=99)
    await post(node, "registerBranch", **xa, branch_id="01", url=f"{shop}/500")
    await browser.open(f"{node}/#tx=xa")
    await browser.wait_for_text("waits for its initiator", "#summary")
    await browser.click("#stop")
    await browser.wait_for_text("01/commit was prepared, with its locks", "#question")
    await browser.press("Escape")
    await post(node, "submit", **xa)
    await browser.wait_for_text("retries 01/commit in", "#summary")
    await browser.wait_for_text("its initiator has decided to commit it", "#summary")
    assert await browser.run("document.getElementById('rollback').hidden")
    await browser.click("#repair")
    await confirm(browser, "committed by hand")
    await browser.wait_for_text("succeeded", "#summary")
    assert await rows(browser) == [["01/commit", "done by hand"]]


async def test_workflows(browser: Browser, node: str, shop: str) -> None:
    flows = Workflows("shop", node, attempts_max=3)

    @flows.workflow
    async def order(run: Run) -> None:
        await run.post(f"{shop}/500", {}, retry=Retry(first_s=0.1, max_s=0.5))

    @flows.workflow
    async def approve(run: Run) -> None:
        await run.point_of_no_return()
        await run.event("approval")

    async with flows:
        await order.start("stuck")
        await approve.start("well")
        await browser.open(f"{node}/#tx=stuck")
        await browser.wait_for_text(f"Repair {shop}.", "#summary")

        await browser.open(f"{node}/#tx=well")
        await browser.wait_for_text("whoever sends the event approval", "#summary")
        await browser.wait_for_text("past its point of no return", "#summary")
        assert await browser.run("document.getElementById('rollback').hidden")
        for other in "status=aborting", "type=saga", "attention=true", "state=halted":
            await browser.open(f"{node}/#id=well")
            await browser.wait_for_text("well", "#found")
            await browser.open(f"{node}/#id=well&{other}")
            await browser.wait_for_text("No transaction matches", "#found")
            assert await browser.run("document.getElementById('act-on-all').hidden")

        await browser.open(f"{node}/#id=stuck&state=running")
        await browser.click("#act-on-all")
        await browser.choose("#question [name=action]", "Roll back")
        await confirm(browser, "given up")
        await browser.wait_for_text("What was done is compensated\nstuck", "#question")
        await browser.click("#question-yes")
        await browser.wait_for_text("rolled back\nstuck", "#notice")
        await browser.wait_for_text("No transaction matches", "#found")
        assert await approve.status("well") == "running"
