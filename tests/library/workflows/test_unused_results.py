"""A result comes back as it was, or halts its workflow in the first run."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from quorumlog import NeedsAttention, Run, Workflows, testing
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
        cursor.execute("CREATE TABLE accounts (name)")
        return Account()

    async def order(run: Run) -> None:
        prices = await run.transaction(connect, lambda cursor: {7: 30})
        assert prices == {7: 30}
        await run.transaction(connect, sign_up)

    with pytest.raises(NeedsAttention, match=r"sign_up .* at \.token: .* Leave the secret out"):
        await outcome(world, order)
    with closing(connect()) as database:
        assert "accounts" not in "".join(database.iterdump())


@virtually
async def test_a_step_whose_result_would_not_come_back_halts_at_once(world: World) -> None:
    def sign_up() -> Account:
        return Account()

    async def order(run: Run) -> None:
        await run.step(sign_up)

    with pytest.raises(NeedsAttention, match=r"the result of step sign_up .* Leave the secret out"):
        await outcome(world, order)


def count_statuses() -> dict:
    return {202: 98, 400: 2}


async def newsletter(run: Run) -> dict:
    statuses = await run.step(count_statuses)
    assert statuses[202] == 98
    return statuses


@virtually
async def test_the_results_of_steps_and_workflows_keep_their_keys(world: World) -> None:
    assert [*await outcome(world, newsletter)] == [202, 400]
    told = await story(world)
    assert told["result"] == told["steps"][0]["result"] == '{"202": 98, "400": 2}'


@pytest.mark.slow
def test_a_crash_test_gets_such_a_result_as_json() -> None:
    workflow = Workflows("shop").workflow(newsletter)
    assert testing.everywhere(workflow, check=lambda end: end.result in (None, {"202": 98, "400": 2}))
