"""Three real nodes, and workers of `shop.py`."""

import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from quorumlog_cli.cluster.child import start_child
from tests.support.cluster import links
from tests.support.cluster.cluster import HANG_S, wait_until
from tests.support.cluster.coordinators import Coordinators

# The worker is run under a relative name, so that its tracebacks show no directory.
_RUN_SHOP = "import os, runpy, sys; os.chdir(sys.argv.pop(1)); runpy.run_path('shop.py')"


@asynccontextmanager
async def running_shop(directory: Path, workflows: int, *, workers: int = 1) -> AsyncIterator[Coordinators]:
    """Yield the cluster once the first worker has started the workflows."""
    with Coordinators(directory, extra_args=links.FAULT_INJECTION) as cluster, ExitStack() as stack:
        cluster.start()
        await cluster.finish(HANG_S)  # which waits until the coordinators listen
        for number in range(1, workers + 1):
            log, count = directory / f"web-{number}.log", workflows if number == 1 else 0
            arguments = [str(Path(__file__).parent), ",".join(cluster.urls), f"web-{number}", str(count)]
            worker = start_child([sys.executable, "-c", _RUN_SHOP, *arguments], log, dict(os.environ))
            stack.callback(worker.wait)
            stack.callback(worker.kill)
            await _wait_started(worker, log, HANG_S + count / 10)
        yield cluster


async def _wait_started(worker: subprocess.Popen[bytes], log: Path, timeout_s: float) -> None:
    async def has_started() -> bool:
        assert worker.poll() is None, log.read_text()
        return "started" in log.read_text().splitlines()

    await wait_until(has_started, "the shop has started its workflows", timeout_s)
