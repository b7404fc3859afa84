"""How long an attempt may take, and what its failure says about the node. Time is virtual."""

import asyncio
from math import inf

import pytest

from quorumlog.errors import Unavailable
from quorumlog.http import NO_ANSWER_IN_TIME, HttpClient, Reply
from quorumlog.io import LoopIo
from quorumlog.nodes import Nodes, Router
from tests.library.workflows.world import virtually

URL = "http://127.0.0.1:1"
"""No test connects to it."""


@virtually
async def test_a_slow_response_may_take_all_of_a_short_timeout(monkeypatch) -> None:
    async def request(*_, timeout_s: float, **__) -> Reply:
        await asyncio.sleep(min(1.9, timeout_s))
        return Reply(200, "done") if timeout_s > 1.9 else Reply(0, NO_ANSWER_IN_TIME)

    monkeypatch.setattr(HttpClient, "request", request)
    assert (await Nodes(LoopIo(), [URL], "", 2).post("submit", {"gid": "g"})).text == "done"


@pytest.mark.parametrize("timeout_s", [10, 30])
@pytest.mark.parametrize("before", [[], [Reply(425, "in progress")]], ids=["first attempt", "later attempt"])
@virtually
async def test_a_lost_response_leaves_time_for_a_retry(monkeypatch, before, timeout_s: float) -> None:
    replies = [*before, Reply(0, NO_ANSWER_IN_TIME), Reply(200, "done")]

    async def request(*_, timeout_s: float, **__) -> Reply:
        await asyncio.sleep(0 if replies[0].status else timeout_s)
        return replies.pop(0)

    monkeypatch.setattr(HttpClient, "request", request)
    assert (await Nodes(LoopIo(), [URL], "", timeout_s).post("submit", {"gid": "g"})).text == "done"


@virtually
async def test_a_busy_client_does_not_blame_the_node(monkeypatch) -> None:
    io, failed = LoopIo(requests_max=1), []
    monkeypatch.setattr(Router, "note_failure", failed.append)
    async with io.request_slot(inf):
        with pytest.raises(Unavailable, match="too many concurrent requests"):
            await Nodes(io, [URL], "", 30).post("submit", {"gid": "g"})
    assert not failed
