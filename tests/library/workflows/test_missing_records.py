"""The undo of a step whose barrier has no record of it."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from quorumlog import Barrier, NeedsAttention, Refused, Run, SyncRun, Workflows, create_table, forget
from quorumlog._protocol.entries import FORMAT_ANSWERS
from quorumlog.http import Reply
from quorumlog.workflows.worker import worker
from tests.library.workflows.operators import act, refusal, request
from tests.library.workflows.world import Process, World, outcome, run_for, running, until, virtually

PAY, REFUND = "http://wallet.example/pay", "http://wallet.example/refund"


class Shop:
    def __init__(self, path):
        self.path = path
        create_table(self.connect)
        self.sql("CREATE TABLE apples AS SELECT 10 AS kilos")

    def connect(self):
        return sqlite3.connect(self.path)

    def sql(self, statement):
        with closing(self.connect()) as connection, connection:
            return connection.execute(statement).fetchone()

    @property
    def kilos(self):
        return self.sql("SELECT kilos FROM apples")[0]

    def forget(self):
        self.sql("UPDATE dtm_barrier SET created_unix_s = 0")
        assert forget(self.connect)

    def lose_commits(self):
        self.forget()
        self.sql("UPDATE apples SET kilos = 10")

    def order(self, **options):
        async def order(run: Run) -> None:
            await run.transaction(self.connect, take, undo=put_back, **options)
            await run.event("paid")

        return order


def take(cursor):
    cursor.execute("UPDATE apples SET kilos = kilos - 3")


def put_back(cursor):
    cursor.execute("UPDATE apples SET kilos = kilos + 3")


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path / "shop.db")


async def question_of(world, order):
    """Run the workflow until it asks. Return the path of an answer, which lacks only its last word."""
    with pytest.raises(NeedsAttention, match="has found no record of its action"):
        await outcome(world, order)
    [question] = (await world.coordinator.get("1")).questions()
    return f"answer?step={question.step}/compensate&question={question.id}&answer="


@pytest.mark.parametrize(("fault", "answer"), [(Shop.forget, "run"), (Shop.lose_commits, "skip")])
@virtually
async def test_an_operator_decides(world: World, shop, fault, answer):
    await run_for(1, world, order := shop.order())
    fault(shop)
    kilos = shop.kilos
    await world.cancel("1")
    path = await question_of(world, order)
    await act(world, "retry?")
    assert await question_of(world, order) == path and shop.kilos == kilos
    explanation = (await request(world, "GET", "1"))[1]["explanation"]
    assert explanation["next"] == "waits for `quorumlog tx answer`"
    assert f"`quorumlog tx answer 1 01/compensate {answer} --question 01-" in explanation["what_to_do"]
    assert "has no open question 01-0" in await refusal(world, "answer?step=01&question=01-0&answer=run")
    for _ in range(2):
        await act(world, path + answer)
    assert (await refusal(world, path + ({"run", "skip"} - {answer}).pop())).startswith("404")
    world.fault_at = "undone"
    assert (await outcome(world, order), shop.kilos) == ("rolled back: cancelled", 10)
    assert not (await act(world, path + answer))["may_be_committed"]


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(("fault", "answer"), [(Shop.forget, "run"), (Shop.lose_commits, "skip")])
@virtually
async def test_the_program_decides(world: World, shop, fault, answer, is_blocking):
    def blocking(run: SyncRun) -> None:
        run.transaction(shop.connect, take, undo=put_back, if_no_record=answer)
        run.event("paid")

    await run_for(1, world, order := blocking if is_blocking else shop.order(if_no_record=answer))
    fault(shop)
    await world.cancel("1")
    assert (await outcome(world, order), shop.kilos) == ("rolled back: cancelled", 10)


@virtually
async def test_a_worker_that_cannot_read_the_answer_does_not_get_it(world: World, shop, monkeypatch):
    await run_for(1, world, order := shop.order())
    shop.lose_commits()
    await world.cancel("1")
    await act(world, await question_of(world, order) + "skip")
    with monkeypatch.context() as patch:
        patch.setattr(worker, "FORMAT", FORMAT_ANSWERS - 1)
        async with running(world, order):
            await asyncio.sleep(30)
    assert await world.status("1") == "aborting"
    assert (await outcome(world, order), shop.kilos) == ("rolled back: cancelled", 10)


@virtually
async def test_a_worker_that_hides_values_still_reports_the_question(world: World, shop):
    flows = Workflows("shop", hide_values=True)
    order = flows.workflow(shop.order())
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(1)
        shop.lose_commits()
        await world.cancel("1")
        await until(lambda: world.state("1").is_stopped)
    assert " skip --question 01-" in (await request(world, "GET", "1"))[1]["explanation"]["what_to_do"]


@virtually
async def test_a_step_that_was_done_by_hand_is_undone_without_a_question(world: World, shop):
    def fail(cursor):
        raise ConnectionError

    async def order(run: Run) -> None:
        await run.transaction(shop.connect, fail, undo=put_back, if_no_record="skip")
        raise Refused("no")

    await run_for(1, world, order)
    shop.sql("UPDATE apples SET kilos = 7")
    await act(world, "done?step=01")
    assert (await outcome(world, order), shop.kilos) == ("rolled back: no", 10)


@virtually
async def test_an_answer_does_not_outlast_a_rerun(world: World):
    """A barrier of another language may give all its questions the same id."""

    async def order(run: Run) -> None:
        await run.post(PAY, undo=REFUND)
        await run.event("paid")

    asks = Reply(409, "unrecorded action (question 01)")
    world.answers[REFUND] = [asks, Reply(200, ""), asks]
    await run_for(1, world, order)
    await act(world, "rerun?step=01")
    await act(world, await question_of(world, order) + "run")
    await run_for(1, world, order)
    await world.cancel("1")
    await question_of(world, order)
    sent = [params.get("quorumlog_no_record") for _, params, _ in world.posts]
    assert sent == [None, "ask", "run-01", None, "ask"]


@virtually
async def test_a_plain_undo_that_meets_a_question_of_its_own_barrier_is_only_retried(world: World, shop):
    query = {"gid": "x", "trans_type": "saga", "branch_id": "01", "op": "compensate", "action_done": "1"}

    def undo() -> None:
        Barrier.from_query(query | {"quorumlog_no_record": "ask"}).call(shop.connect, put_back)

    async def order(run: Run) -> None:
        await run.step(int, undo=undo)
        raise Refused("no")

    await run_for(120, world, order)
    assert "failures in a row" in await world.attention("1")
    assert not (await world.coordinator.get("1")).questions()
