"""A worker whose token is refused says so, and goes on when it is accepted again."""

import asyncio

import pytest

from quorumlog import OutcomeUnknown, Rejected, Run, Workflows
from quorumlog.http import HttpClient, Reply
from quorumlog.io import LoopIo
from quorumlog.nodes import Nodes
from tests.library.workflows.world import PATIENCE_S, Process, World, virtually


class GuardedWorld(World):
    is_revoked = False

    async def request(self, route: str, body: str) -> Reply:
        if self.is_revoked:
            return Reply(401, '{"error": "send a token of this server"}')
        return await super().request(route, body)


@virtually
async def test_a_worker_does_not_start() -> None:
    world = GuardedWorld()
    world.is_revoked = True
    with pytest.raises(Rejected, match="401: send a token"):
        await Process(world, Workflows("shop")).__aenter__()


@virtually
async def test_callers_learn_of_it_and_workflows_do_not(caplog) -> None:
    world, flows = GuardedWorld(), Workflows("shop", patience_s=PATIENCE_S)

    async def revoke() -> None:
        world.is_revoked = True

    @flows.workflow
    async def child(run: Run) -> str:
        await run.step(revoke)
        await run.sleep(1)
        return "done"

    @flows.workflow
    async def parent(run: Run) -> str:
        try:
            return await child.run("child")
        except Exception:
            return "has seen an error"

    async with Process(world, flows):
        with pytest.raises(OutcomeUnknown, match="rejected this worker's token: 401"):
            await parent.run("parent")
        await asyncio.sleep(20)
        world.is_revoked = False
        assert await parent.run("parent") == "done"
    assert caplog.text.count("the coordinator rejected this worker's token") == 1


@virtually
async def test_a_caller_is_not_told_that_a_workflow_elsewhere_had_no_effect() -> None:
    world, flows, other = GuardedWorld(), Workflows("shop"), Workflows("shop", patience_s=600)

    async def slow(run: Run) -> None:
        await run.step(asyncio.sleep, 60)

    there, here = flows.workflow(slow), other.workflow(slow)
    async with Process(world, flows), Process(world, other):
        await there.start("g")
        asyncio.get_running_loop().call_later(5, setattr, world, "is_revoked", True)
        with pytest.raises(OutcomeUnknown, match=r"it is still running.*401"):
            await here.run("g")


@virtually
async def test_a_refused_retry_does_not_say_that_the_request_had_no_effect(monkeypatch) -> None:
    replies = [Reply(503, "no majority"), Reply(401, "send a token")]

    async def request(*_, **__) -> Reply:
        return replies.pop(0)

    monkeypatch.setattr(HttpClient, "request", request)
    with pytest.raises(OutcomeUnknown, match="a retry was refused: 401"):
        await Nodes(LoopIo(), ["http://127.0.0.1:1"], "token", 5).post("submit", {"gid": "g"})
