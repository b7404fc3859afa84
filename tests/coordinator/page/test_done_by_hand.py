"""Work done by hand, in a real browser, over TLS, with `quorumlog coordinator` on a real etcd."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import Coordinator, Saga
from tests.support.browser import Browser
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import LocalCluster
from tests.support.cluster.coordinators import CoordinatorsOnEtcd
from tests.support.coordinator.page import confirm
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


async def test_the_service_pays_once_or_the_page_names_the_duplicate(
    browser: Browser, tmp_path: Path
) -> None:
    paid, is_called, may_answer = [], asyncio.Event(), asyncio.Event()

    async def pay(request: web.Request) -> web.Response:
        paid.append(request.query["gid"])
        is_called.set()
        await may_answer.wait()
        return web.json_response({})

    app, port = web.Application(), free_port()
    app.router.add_post("/pay", pay)
    make_authority(tmp_path)
    make_certificate(tmp_path, "own")
    url = f"https://127.0.0.1:{free_port()}"
    flags = {"cert_file": str(tmp_path / "own.crt"), "key_file": str(tmp_path / "own.key")}
    etcd = LocalCluster(tmp_path / "etcd", kind="etcd", size=1, extra_args=["--unsafe-no-fsync"])
    with CoordinatorsOnEtcd(tmp_path / "coordinators", etcd, size=1) as cluster:
        etcd.start()
        cluster.start(listen_coordinator_urls=f"{cluster.urls[0]},{url}", **flags)
        await cluster.wait_healthy()
        await browser.send("Security.setIgnoreCertificateErrors", ignore=True)  # it has not got the test's CA

        async def open_repair(gid: str, state: str) -> None:
            async with Coordinator(url, cacert=str(tmp_path / "ca.crt")) as client:
                saga = Saga(gid=gid, retry_interval_s=3600, request_timeout_s=60)
                await client.submit(saga.step(f"http://127.0.0.1:{port}/pay", payload={}))
            await browser.open(f"{url}/#tx={gid}")
            await browser.wait(f"gid.innerText === {gid!r} && steps.innerText.includes({state!r})")
            await browser.click("#repair")

        await open_repair("waits", "unreachable")
        async with TestServer(app, port=port):
            await confirm(browser)
            await browser.wait_for_text("01/action is marked as done by hand.", "#notice:not(.warn)")

            await open_repair("in-flight", "no answer yet")
            await is_called.wait()
            await confirm(browser)
            await browser.wait_for_text("may be a duplicate: an attempt may still be in", "#notice.warn")
            may_answer.set()
            await browser.wait_for_text("is now a duplicate", "#summary")

            may_answer.clear()
            await open_repair("too-late", "no answer yet")
            may_answer.set()
            await browser.wait_for_text("succeeded", "#summary")  # behind the dialog
            await confirm(browser, "paid in cash")
            await browser.wait_for_text("a duplicate. Its history now says so", "#notice")
            await browser.wait_for_text("done 01/action: duplicate", "#interventions")
    assert paid == ["in-flight", "too-late"]
