"""A node with a saga that has met an unfinished attempt with other payloads, and waits for an operator."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from quorumlog._protocol.fingerprints import hash_fingerprint
from tests.compatibility.nodes import PARTICIPANT_PORT, Nodes
from tests.compatibility.scenarios import packed
from tests.compatibility.scenarios.transactions import PARTICIPANT, dtm
from tests.support.cluster.cluster import wait_until

GID = "redelivered"
EARLIER_DIGEST = "0123abcd"
ATTEMPT_REFUSAL = (
    "earlier work under this id stands, and is not undone; this id was used before with another payload "
    "than {}; the same fingerprint had {}"
)
NO_RECORD = "the barrier has no record of this action"


async def create(directory: Path) -> dict[str, str]:
    with Nodes(directory, has_coordinator=True) as nodes:
        async with participant() as calls:
            await nodes.serve()
            await packed.wait_for_packing(nodes)
            await dtm(
                nodes,
                "submit",
                gid=GID,
                trans_type="saga",
                steps=[{"action": PARTICIPANT + path, "compensate": ""} for path in ("/done", "/not-done")],
                payloads=["1", "2"],
                fingerprint_hash=hash_fingerprint(GID, "same"),
                retry_interval=1,
            )
            await wait_for_attention(nodes)
            await nodes.shut_down()
    return calls[-1]


@asynccontextmanager
async def participant() -> AsyncIterator[list[dict[str, str]]]:
    """Answer as the barrier of release 0.9.0 does if the earlier attempt has done only the first step.

    Yield what each call for the saga asks for.
    """
    calls = []

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.query["gid"] != GID:
            return web.Response()
        digest, is_look_up = request.query["quorumlog_digest"], request.query.get("action_done", "")
        calls.append({"path": request.path, "digest": digest, "action_done": is_look_up})
        if digest != EARLIER_DIGEST:
            return web.Response(status=409, text=ATTEMPT_REFUSAL.format(digest, EARLIER_DIGEST))
        return web.Response() if request.path == "/done" else web.Response(status=409, text=NO_RECORD)

    async with RawTestServer(answer, port=PARTICIPANT_PORT):
        yield calls


async def wait_for_attention(nodes: Nodes) -> None:
    async def needs_attention() -> bool:
        async with aiohttp.request("GET", f"{nodes.url}/v1/transactions/{GID}") as response:
            return "id was used before" in str((await response.json()).get("attention"))

    await wait_until(needs_attention, "the saga needs attention")
