"""A result halts a workflow only if that uses a part which could not be stored."""

import sqlite3
from contextlib import closing
from pathlib import Path

from quorumlog import Run, Workflows, testing
from tests.library.value_types import Account
from tests.library.workflows.stories import story
from tests.library.workflows.world import Process, World, outcome, virtually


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


@virtually
async def test_a_transaction_stores_its_result_like_a_step(world: World, tmp_path: Path) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "db")

    def sign_up(cursor: sqlite3.Cursor) -> Account:
        return Account()

    async def order(run: Run) -> list[object]:
        account = await run.transaction(connect, sign_up)
        prices = await run.transaction(connect, lambda cursor: {7: 30})
        return [account.name, prices[7], prices["7"]]

    assert await outcome(world, order) == ["ada", 30, 30]
    with closing(connect()) as database:
        assert "hunter2" not in "".join(database.iterdump())


def count_statuses() -> dict:
    return {202: 98, 400: 2}


async def newsletter(run: Run) -> dict:
    statuses = await run.step(count_statuses)
    assert statuses[202] == statuses["202"] == 98
    return statuses


@virtually
async def test_the_results_of_steps_and_workflows_keep_their_keys(world: World) -> None:
    assert [*await outcome(world, newsletter)] == [202, 400]
    told = await story(world)
    assert told["result"] == told["steps"][0]["result"] == '{"202": 98, "400": 2}'


def test_a_crash_test_gets_such_a_result_as_json() -> None:
    workflow = Workflows("shop").workflow(newsletter)
    assert testing.everywhere(workflow, check=lambda end: end.result in (None, {"202": 98, "400": 2}))
