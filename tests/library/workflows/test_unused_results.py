"""A result halts a workflow only if that uses a part which could not be stored."""

from quorumlog import Run, Workflows
from tests.library.test_values_of_releases import Account
from tests.library.workflows.world import Process, World, virtually


@virtually
async def test_only_run_and_result_return_what_a_child_returns(world: World) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def sign_up(run: Run) -> Account:
        await run.event("go")
        return Account(token="")

    @flows.workflow
    async def order(run: Run) -> str:
        await run.step(sign_up.start, "2")
        assert await run.step(sign_up.status, "2") == "running"
        await run.step(sign_up.send, "2", "go")
        return (await run.step(sign_up.result, "2")).name

    async with Process(world, flows):
        assert await order.run("1") == "ada"
