"""What the live view says of values, verdicts and errors, in a real browser."""

import asyncio
import subprocess
from functools import partial

import pytest

from kvstore.checking.linearizability import check_linearizable
from kvstore.client import Client
from quorumlog_cli.cluster import record
from quorumlog_cli.cluster.record import Settings
from quorumlog_cli.ui import load, server
from tests.cli.ui.running import View, open_view, reload, running_view, text_of
from tests.support import ROOT
from tests.support.browser import Browser
from tests.support.cluster.script import Script

pytestmark = pytest.mark.slow


async def verdict(browser: Browser) -> str:
    await browser.run("document.getElementById('check').onclick()")
    await browser.wait("document.querySelector('#verdict .badge')")
    return await text_of(browser, "#verdict .badge")


async def test_verdicts(browser: Browser, script: Script, monkeypatch) -> None:
    """The view runs in this process, so that the checker's limit can be lowered."""
    script.ok("start", "1")
    monkeypatch.setattr(server, "on_interrupt", lambda _: None)
    address = asyncio.get_running_loop().create_future()
    serving = asyncio.create_task(server.serve(record.load(Settings(script.directory)), address.set_result))
    try:
        view = View(script, *(await address).split("#"))
        await open_view(browser, view)
        assert await verdict(browser) == "nothing to check"
        await browser.click("#load")
        await browser.wait(r"/\d\d acknowledged/.test(document.getElementById('load-state').innerText)")
        assert await verdict(browser) == "linearizable"
        await reload(browser)
        await browser.wait_for_text("linearizable", "#verdict .badge")

        with monkeypatch.context() as patch:
            patch.setattr(load, "check_linearizable", partial(check_linearizable, steps_max=1))
            assert await verdict(browser) == "undecided"

        async with Client(f"127.0.0.1:{script.port}") as client, asyncio.timeout(60):
            while (
                await verdict(browser) != "violated"
            ):  # until the load reads a value that it has not written
                for kv in (await client.range("ui-load/", "ui-load0")).kvs:
                    await client.put(kv.key, "foreign")
        await browser.wait_for_text("no order explains", "#verdict pre")

        with monkeypatch.context() as patch:
            patch.setattr(load, "CALLS_MAX", 1)
            await browser.wait_for_text("It has stopped, since", "#load-state")

        await view.call("load", is_on=False)  # as another tab does
        await asyncio.to_thread(script.ok, "kill", "1")
        await view.call("load", is_on=True)
        await browser.wait_for_text("unreached", "#load-state")
        assert await text_of(browser, "#verdict") == ""
        assert await verdict(browser) == "nothing to check"
    finally:
        serving.cancel()
        await asyncio.wait([serving])


async def test_a_copied_command_writes_the_same(browser: Browser, script: Script) -> None:
    async with running_view(script, "1") as view, Client(f"127.0.0.1:{script.port}") as client:
        await open_view(browser, view)
        await browser.enter("#key", key := "a  b")
        for value in ("-", "x\t\u202e\u00a0'", "好" * 500, "  two  spaces "):
            await browser.enter("#value", value)
            await browser.click("#put")
            await browser.wait_for_text("acknowledged", "#results li .badge")
            await client.delete(key)
            line = ["/bin/bash", "-c", await text_of(browser, "#results .command")]
            await asyncio.to_thread(subprocess.run, line, cwd=ROOT, env=script.environment({}), check=True)
            assert (await client.range(key)).kvs[0].value.decode() == value
            await browser.click("#get")
            await browser.wait_for_text("current", "#results li .badge")
        assert await text_of(browser, "#results code") == value
        await browser.wait_for_text(f"{'好' * 66}...", "#results")
        await browser.wait_for_text("put a  b", "#logs")

        results = await text_of(browser, "#results")
        await reload(browser)
        assert await text_of(browser, "#results") == results
        assert await browser.run("[key.value, value.value]") == [key, value]

        await view.call("fault", name="pause", node="n1")
        await browser.click("#put")
        await reload(browser)
        assert await text_of(browser, "#results li .badge") == "lost"
        await view.call("fault", name="resume", node="n1")
    assert not browser.console


async def test_errors_in_chinese(browser: Browser, script: Script) -> None:
    async with running_view(script, "1") as view:
        await open_view(browser, view)
        await browser.click("#language")
        await browser.run("value.value = 'x'.repeat(100_000)")
        await browser.click("#put")
        await browser.wait_for_text("请求太大", "#results")
        await browser.open("about:blank")
        await browser.open(f"{view.url}#wrong")
        await browser.wait_for_text("输出的完整地址", "#alerts")

        await browser.open("about:blank")
        await open_view(browser, view)
        await browser.run("sessionStorage.clear()")  # as in a new tab
        await reload(browser)
        script.ok("wipe")
        await browser.wait_for_text("集群已被删除", "#alerts")
        await browser.click("#language")
        await browser.wait_for_text("the cluster was wiped", "#alerts")


async def test_the_policy_and_the_logs_after_commands(browser: Browser, script: Script) -> None:
    script.ok("start", QUORUMLOG_CLUSTER_LABELS="zone=a zone=b zone=c")
    chosen = "document.getElementById('replicas').selectedOptions[0].text"
    async with running_view(script) as view:
        await open_view(browser, view)
        script.ok("ctl", "ack", "set", "--replicas=1", "--on-timeout=degrade")
        await browser.wait(f"{chosen} === 'wait for 1 replica'")
        assert await browser.run("document.getElementById('on-timeout').value") == "degrade"
        script.ok("ctl", "ack", "set", "--replicas=0", "--require=zone:2")
        await browser.wait(f"{chosen}.includes('zone')")
        script.ok("ctl", "ack", "set", "--off")
        await browser.wait(f"{chosen} === 'off'")

        script.ok("add", "--learner")
        script.ok("replace", "2")
        await browser.wait(
            "[...document.querySelectorAll('#logs tbody tr')].every((row) => "
            "new Set([...row.querySelectorAll('.entry.applied .text')]"
            ".map((text) => text.innerText)).size < 2)"
        )
    assert not browser.console
