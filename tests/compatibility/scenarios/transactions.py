"""A node with finished and unfinished transactions, a topic and a lease."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from kvstore.client import Client
from tests.compatibility.nodes import PARTICIPANT_PORT, Nodes, quorumlog
from tests.support.cluster.cluster import wait_until

PARTICIPANT = f"http://127.0.0.1:{PARTICIPANT_PORT}"
TEN_YEARS_S = 316_224_000
"""The longest timeout of a transaction. After it, the open TCC of an archive is rolled back."""
FINISHED = {"saga/done": "succeed", "saga-refused": "failed", "tcc-cancelled": "failed", "message": "succeed"}


async def create(directory: Path) -> dict[str, Any]:
    with Nodes(directory, has_coordinator=True) as nodes:
        async with participant({"/refuse": 409, "/late": 500}) as calls:
            await nodes.serve()
            await _begin(nodes)
            for gid, status in FINISHED.items():
                await wait_for_status(nodes, gid, status)

            async def has_retried() -> bool:
                return calls.count("/late 2") > 1

            await wait_until(has_retried, "the unfinished saga has failed and retried")
            async with Client(nodes.endpoints) as client:
                lease = await client.lease_grant(TEN_YEARS_S)
                await client.put("leased", "yes", lease=lease)
            answers = {"finished": await finished(nodes), "lease": lease}
            await nodes.shut_down()
    return answers


@asynccontextmanager
async def participant(
    statuses: dict[str, int], queries: dict[str, dict[str, str]] | None = None
) -> AsyncIterator[list[str]]:
    """Serve all paths, with status 200 unless `statuses` has another. Yield each call as "PATH BODY", and put
    the last query of each path into `queries`."""
    calls = []

    async def answer(request: web.BaseRequest) -> web.Response:
        calls.append(f"{request.path} {await request.text()}")
        if queries is not None:
            queries[request.path] = dict(request.query)
        return web.Response(status=statuses.get(request.path, 200))

    async with RawTestServer(answer, port=PARTICIPANT_PORT):
        yield calls


async def dtm(nodes: Nodes, route: str, **body: Any) -> Any:
    """Send a request to DTM's API: a POST if it has a body."""
    url = f"{nodes.url}/api/dtmsvr/{route}"
    async with aiohttp.request("POST" if body else "GET", url, json=body or None) as response:
        assert response.ok, await response.text()
        return await response.json()


async def wait_for_status(nodes: Nodes, gid: str, status: str) -> None:
    async def has_status() -> bool:
        return (await dtm(nodes, f"query?gid={gid}"))["transaction"]["status"] == status

    await wait_until(has_status, f"{gid} has the status {status}")


async def finished(nodes: Nodes) -> dict[str, Any]:
    """Return what `tx export` says about the finished transactions."""
    exported = map(json.loads, (await quorumlog("tx", "export", "--coordinator", nodes.url)).splitlines())
    return {each["gid"]: each for each in exported if each["gid"] in FINISHED}


async def _begin(nodes: Nodes) -> None:
    for gid, paths, payloads in (
        ("saga/done", ["/a", "/b"], ['{"n":1}', "漢字"]),
        ("saga-refused", ["/a", "/refuse"], ["1", "2"]),
        ("saga-open", ["/a", "/late"], ["1", "2"]),
    ):
        steps = [{"action": PARTICIPANT + path, "compensate": f"{PARTICIPANT}{path}/undo"} for path in paths]
        await dtm(
            nodes, "submit", gid=gid, trans_type="saga", steps=steps, payloads=payloads, retry_interval=1
        )
    branch = {"branch_id": "01", "confirm": f"{PARTICIPANT}/confirm", "cancel": f"{PARTICIPANT}/cancel"}
    for gid in ("tcc-open", "tcc-cancelled"):
        await dtm(nodes, "prepare", gid=gid, trans_type="tcc", timeout_to_fail=TEN_YEARS_S)
        await dtm(nodes, "registerBranch", gid=gid, trans_type="tcc", data="3", **branch)
    await dtm(nodes, "abort", gid="tcc-cancelled", trans_type="tcc")
    await dtm(nodes, f"subscribe?topic=orders&url={PARTICIPANT}/subscriber")
    steps = [{"action": f"{PARTICIPANT}/a"}]
    await dtm(nodes, "submit", gid="message", trans_type="msg", steps=steps, payloads=["1"])
