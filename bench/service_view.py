"""The part of `client_view.py` that measures how long sagas and workflows stall when a node fails."""

import asyncio
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from aiohttp import web

from bench.reports import columns
from bench.runner import progress
from quorumlog import Coordinator, Run, Saga, TransactionError, WorkflowClient, Workflows
from quorumlog_cli.testing import LocalCluster

FAULTS = {"killed": LocalCluster.kill, "hung": LocalCluster.pause, "cut off": LocalCluster.isolate}
ROLES = ("leader", "follower")
CALLERS = 4
"""The number of concurrent callers for sagas, and likewise for workflows."""
WARMUP_S = 1.0
OBSERVED_S = 4.0
"""How long new calls are started after the fault. Each call is awaited, however long it takes."""


class Stall(NamedTuple):
    errors: int
    longest_s: float


async def measure(rounds: int, directory: Path) -> str:
    """Return a table with a row for each fault."""
    rows = [["node", "total errors", "longest saga, median", "worst", "longest workflow, median", "worst"]]
    for role, fault in product(ROLES, FAULTS):
        results = []
        for number in range(1, rounds + 1):
            with tempfile.TemporaryDirectory(prefix="client-view-", dir=directory) as name:
                async with LocalCluster(directory=name) as cluster:
                    results.append(await _observe(cluster, role, fault))
            progress(f"round {number}, {role} {fault}: {results[-1]}")
        row = [f"{role} {fault}", str(sum(stall.errors for pair in results for stall in pair))]
        for stalls in zip(*results, strict=True):
            longest_s = [stall.longest_s for stall in stalls]
            row += [f"{statistics.median(longest_s):.1f} s", f"{max(longest_s):.1f} s"]
        rows.append(row)
    return columns(rows)


async def _observe(cluster: LocalCluster, role: str, fault: str) -> tuple[Stall, Stall]:
    """Inject the fault, and return the stalls of sagas and of workflows."""
    failing = cluster.leader() if role == "leader" else cluster.followers()[0]
    urls = cluster.coordinator_urls(failing, *(node for node in cluster.nodes if node != failing))
    flows = Workflows("shop", urls)

    @flows.workflow
    async def order(run: Run, url: str) -> None:
        await run.post(url)
        await run.post(url)

    async with (
        _participant() as url,
        flows,
        Coordinator(urls) as coordinator,
        WorkflowClient("shop", urls) as shop,
    ):
        callers = asyncio.gather(
            _keep_calling(
                lambda: coordinator.run(Saga().step(url, compensate=url).step(url, compensate=url))
            ),
            _keep_calling(lambda: shop.run(order, uuid4().hex, url)),
        )
        await asyncio.sleep(WARMUP_S)
        await asyncio.to_thread(FAULTS[fault], cluster, failing)
        return await callers


async def _keep_calling(call: Callable[[], Awaitable[object]]) -> Stall:
    errors, longest_s, end_s = 0, 0.0, time.monotonic() + WARMUP_S + OBSERVED_S

    async def caller() -> None:
        nonlocal errors, longest_s
        while (began_s := time.monotonic()) < end_s:
            try:
                await call()
            except TransactionError:
                errors += 1
            longest_s = max(longest_s, time.monotonic() - began_s)

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    return Stall(errors, longest_s)


@asynccontextmanager
async def _participant() -> AsyncIterator[str]:
    """Yield the URL of a service that accepts every call."""

    async def accept(request: web.BaseRequest) -> web.Response:
        return web.json_response({})

    runner = web.ServerRunner(web.Server(accept))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}/step"
    finally:
        await runner.cleanup()
