"""Workflows under the cluster's ack policy."""

import asyncio

import pytest

from quorumlog import Ack, PolicyUnmet, Run, Workflows
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import PATIENCE_S, Process, World, running, virtually
from tests.support.coordinator.acks import DEGRADED, MET, UNMET, UNMET_BEFORE_APPLY


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("method", ["start", "run"])
@pytest.mark.parametrize(("ack", "steps"), [(UNMET, ["a", "b"]), (UNMET_BEFORE_APPLY, [])])
@virtually
async def test_the_wait_point_decides_whether_steps_run_while_the_policy_is_unmet(
    world: World, diary: Diary, method: str, ack, steps
) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        world.cluster.ack = ack
        with pytest.raises(PolicyUnmet):
            await getattr(order, method)("1")
        await asyncio.sleep(30)
        assert diary.lines == steps
        world.cluster.ack = MET
        await asyncio.sleep(30)
        assert await world.status("1") == "succeed"
        assert await order.start("1") == Ack()
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_result_is_returned_only_if_it_has_met_the_policy(world: World) -> None:
    async def lose_a_member() -> str:
        world.cluster.ack = UNMET
        return "paid"

    async def order(run: Run) -> str:
        return await run.step(lose_a_member)

    async with running(world, order) as flow:
        with pytest.raises(PolicyUnmet):
            await flow.run("1")
        world.cluster.ack = MET
        assert await flow.run("1") == "paid"


@virtually
async def test_events_and_cancels_report_the_policy(world: World) -> None:
    async def order(run: Run) -> None:
        await run.event("never")

    async with running(world, order) as flow:
        world.cluster.ack = DEGRADED
        assert await flow.start("1") == await flow.send("1", "note") == Ack(is_degraded=True)
        world.cluster.ack = UNMET
        with pytest.raises(PolicyUnmet):
            await flow.send("1", "note")
        with pytest.raises(PolicyUnmet):
            await flow.cancel("1")
        await asyncio.sleep(10)
        assert await world.status("1") == "failed"


@virtually
async def test_a_workflow_does_not_see_the_policy_of_its_children(world: World) -> None:
    flows = Workflows("shop", patience_s=PATIENCE_S)

    @flows.workflow
    async def child(run: Run) -> None: ...

    @flows.workflow
    async def parent(run: Run) -> None:
        await child.start("2")
        await child.run("3")

    async with Process(world, flows):
        world.cluster.ack = UNMET
        with pytest.raises(PolicyUnmet):
            await parent.start("1")
        await asyncio.sleep(10)
        assert [await world.status(gid) for gid in "123"] == ["succeed"] * 3
