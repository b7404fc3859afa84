"""Takes a screenshot of each view of the page, on a temporary cluster with a shop. It needs Chromium.

    python -m tests.coordinator.page.screenshots DIRECTORY [--workflows 10000]

docs/images/page.png is `workflow.png` of this. The text has the font that the system calls system-ui.
"""

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from tests.coordinator.page.running_shop import running_shop
from tests.support.browser import Browser
from tests.support.cluster import links
from tests.support.cluster.cluster import run
from tests.support.cluster.coordinators import Coordinators

WIDTH = 1280
VIEWS = {
    # The name of the file: the URL fragment, and a text that shows that the view is ready.
    "workflow": ("tx=order-1003", "TARIFFS[country]"),
    "waiting": ("tx=order-1001", "suspended"),
    "rolled-back": ("tx=order-1002", "refused"),
    "workers": ("view=workers", "web-2"),
    "cluster": ("view=cluster", "Commit index"),
}


async def take(browser: Browser, url: str, text: str, file: Path) -> None:
    await browser.open(url)
    await browser.wait_for_text(text)
    await browser.look(width=WIDTH, height=await browser.run("document.body.scrollHeight"))
    await browser.screenshot(file)


async def take_all(browser: Browser, cluster: Coordinators, directory: Path) -> None:
    await browser.look(width=WIDTH, height=800)
    await take(browser, f"{cluster.urls[0]}/", "KeyError", directory / "overview.png")
    leader = await cluster.leader()
    url, minority_url = cluster.urls[leader - 1], cluster.urls[leader]
    for name, (fragment, text) in VIEWS.items():
        await take(browser, f"{url}/#{fragment}", text, directory / f"{name}.png")

    policy = ("--replicas", "2", "--on-timeout", "degrade", "--wait-timeout", "1s")
    quorumlog = str(Path(sys.executable).with_name("quorumlog"))
    await run(quorumlog, "ack", "set", *policy, "--endpoints", ",".join(cluster.endpoints))
    await links.isolate(cluster, leader)
    await take(browser, f"{url}/#view=cluster", "is degraded", directory / "majority.png")
    await take(browser, f"{minority_url}/", "has no majority", directory / "minority.png")
    cluster.kill(leader)
    await take(browser, f"{minority_url}/#view=workers", "does not answer", directory / "dead.png")


async def main(directory: Path, workflows: int) -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        browser = Browser(Path(tempfile.mkdtemp(dir=temporary)))
        async with running_shop(Path(temporary), workflows, workers=2) as cluster, browser:
            await take_all(browser, cluster, directory)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("directory", type=Path, help="where to write the PNG files")
    parser.add_argument("--workflows", type=int, default=10, help="how many to start (default: 10)")
    args = parser.parse_args()
    args.directory.mkdir(parents=True, exist_ok=True)
    asyncio.run(main(args.directory, args.workflows))
