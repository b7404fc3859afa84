"""`./cluster.sh ui` as a process, with a cluster of its own."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from subprocess import PIPE
from typing import Any

import aiohttp

from tests.support import ROOT
from tests.support.browser import Browser
from tests.support.cluster.script import Script

START_S_MAX = 300
"""This limit only ends tests that hang."""
IS_BUSY = "document.getElementById('guide-next').ariaDisabled === 'true'"


@dataclass
class View:
    script: Script
    url: str
    secret: str
    process: asyncio.subprocess.Process | None = None

    @property
    def address(self) -> str:
        return f"{self.url}#{self.secret}"

    async def post(self, route: str, body: Any, **headers: str) -> tuple[int, Any]:
        """Send a request as the page does. Return the status and the body of the response."""
        headers = {"Authorization": f"Bearer {self.secret}"} | headers
        async with aiohttp.request("POST", f"{self.url}api/{route}", json=body, headers=headers) as response:
            return response.status, await response.json()

    async def call(self, route: str, **body: Any) -> Any:
        status, answer = await self.post(route, body)
        assert status == 200, answer
        return answer


@asynccontextmanager
async def running_view(script: Script, *arguments: str, **environment: str) -> AsyncIterator[View]:
    """The nodes go on afterwards."""
    process = await asyncio.create_subprocess_exec(
        "./cluster.sh", "ui", *arguments, cwd=ROOT, env=script.environment(environment), stdout=PIPE
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(START_S_MAX):
            while not (found := re.search(r"is at (\S+)#(\S+)", (await process.stdout.readline()).decode())):
                assert not process.stdout.at_eof(), "the command has printed no address"
        yield View(script, found[1], found[2], process)
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
    assert process.returncode == 0


async def open_view(browser: Browser, view: View) -> str:
    """Return the name of the leader."""
    await browser.open(view.address)
    await browser.wait("document.querySelector('.node.leads')")
    return await browser.run("document.querySelector('.node.leads').dataset.node")


async def reload(browser: Browser) -> None:
    await browser.reload()
    await browser.wait("document.querySelector('.node')")


async def text_of(browser: Browser, selector: str) -> str:
    """Return the text as it is rendered, and so as it would be copied."""
    return await browser.run(f"document.querySelector({selector!r}).innerText")


async def step(browser: Browser, selector: str = "#guide-next") -> str:
    """Begin or continue a scenario, and return the text after this step."""
    await browser.click(selector)
    await browser.wait(f"!({IS_BUSY})")
    text = await browser.run("document.getElementById('guide-text').innerText")
    is_stopped = await browser.run("Boolean(document.querySelector('#guide-text .urgent'))")
    assert not is_stopped, await browser.run("document.body.innerText")
    return text


async def shown_log(browser: Browser, node: str) -> dict[int, tuple[int, str]]:
    """Return the term and the description of each entry that the page shows, except the folded ones."""
    selector = json.dumps(f"#logs [data-node={node}] .entry:not(.folded)")
    entries = await browser.run(
        f"[...document.querySelectorAll({selector})].map((entry) => "
        "[entry.closest('tr').dataset.index, ...[...entry.children].map((part) => part.textContent)])"
    )
    return {int(index): (int(re.findall(r"\d+", term)[0]), text) for index, text, term, *_ in entries}
