"""`WorkflowClient`, and which workers get the workflows that it starts."""

import asyncio
import math
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    Rejected,
    RolledBack,
    Run,
    Stopped,
    Unavailable,
    WorkflowNotFound,
    Workflows,
    outbox,
)
from quorumlog.workflows.calls import service_client
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import World, outcome, until, virtually, with_a_fault_anywhere
from tests.support.coordinator.world import RETENTION_S
from tests.support.coordinator.world import virtually as without_a_time_limit


@dataclass
class Item:
    name: str
    count: int


async def double(run: Run, item: Item, times: int = 2) -> Item:
    return Item(item.name, item.count * times)


async def wait(run: Run) -> object:
    return await run.receive("go")


APPLE = Item("apple", 3)


@virtually
async def test_by_name_and_by_function(world: World) -> None:
    decorated = Workflows("shop").workflow(double)
    async with connected(world) as shop, serving(world, double):
        assert await shop.run("double", "1", APPLE) == {"name": "apple", "count": 6}
        assert await shop.run(double, "2", APPLE, times=3) == Item("apple", 9)
        assert await shop.run(decorated, "3", item=APPLE) == Item("apple", 6)
        assert await shop.result("2") == {"name": "apple", "count": 9}
        assert await shop.result("2", returns=Item) == Item("apple", 9)


@with_a_fault_anywhere
async def test_a_client_waits_while_workers_come_and_go(world: World, diary: Diary) -> None:
    async with connected(world) as shop:
        result = asyncio.create_task(shop.run("order", "1"))
        await asyncio.sleep(3)
        await outcome(world, order_of(diary, "a", "b"))
        assert await result == "done"
    assert diary.once == ["a", "b"]


@virtually
async def test_arguments_may_have_the_names_of_the_client_s_parameters(world: World) -> None:
    async def echo(run: Run, gid: str, workflow: str) -> list[str]:
        return [gid, workflow]

    async with connected(world) as shop, serving(world, echo):
        assert await shop.run("echo", "1", gid="a", workflow="b") == ["a", "b"]


FORMS = {
    "name": lambda shop, times: shop.run("double", "1", APPLE, times),
    "function": lambda shop, times: shop.run(double, "1", APPLE, times),
    "keywords": lambda shop, times: shop.run(double, "1", times=times, item=APPLE),
}


@pytest.mark.slow
@pytest.mark.parametrize("first", FORMS)
@without_a_time_limit
async def test_a_duplicate_in_any_form(world: World, first: str) -> None:
    async def check() -> None:
        for name, form in FORMS.items():
            assert await form(shop, 5) in (Item("apple", 15), {"name": "apple", "count": 15}), name
            with pytest.raises(Rejected, match="there is another transaction with the id 1"):
                await form(shop, 6)
        with pytest.raises(Rejected, match="another function"):
            await shop.start("triple", "1", APPLE, 5)

    async with connected(world) as shop:
        async with serving(world, double):
            await FORMS[first](shop, 5)
        await check()
        await asyncio.sleep(RETENTION_S * 1.5)
        assert (await world.coordinator.workflows.get_workflow("1", "shop")).was_removed
        await check()
        assert await shop.result("1", returns=Item) == Item("apple", 15)


@virtually
async def test_an_id_that_the_service_does_not_have(world: World) -> None:
    async with connected(world) as shop, connected(world, "billing") as billing:
        await billing.start(wait, "theirs")
        for gid in ("unknown", "theirs", "two words", "", "x" * 129):
            for call in (shop.result, shop.progress, shop.cancel, partial(shop.send_message, name="go")):
                with pytest.raises(WorkflowNotFound if gid in ("unknown", "theirs") else Rejected):
                    await call(gid)
        with pytest.raises(Rejected, match="another transaction"):
            await shop.start(wait, "theirs")
        assert await world.status("theirs") == "submitted"


@virtually
async def test_starts_that_are_refused(world: World) -> None:
    async with connected(world) as shop:
        for call in (shop.start(double, "1"), shop.start(double, "1", APPLE, size=1), shop.start(None, "1")):
            with pytest.raises(TypeError):
                await call
        with pytest.raises(TypeError, match="pass the workflow itself, not its run method"):
            await shop.start(Workflows("shop").workflow(double).run, "1", APPLE)
        with pytest.raises(ValueError, match="argument"):
            await shop.start("double", "1", object())
        for call in (shop.start("", "1"), shop.start("a\n", "1"), shop.start("double", "1", "x" * 2**20)):
            with pytest.raises(Rejected):
                await call
        assert await world.status("1") is None


@virtually
async def test_the_ends_of_a_workflow(world: World) -> None:
    async def order(run: Run) -> None:
        raise Refused(await run.receive("go"))

    async with connected(world) as shop:
        for gid in ("refused", "never begun", "cancelled", "stopped"):
            await shop.start(order, gid.replace(" ", "-"))
        await shop.cancel("never-begun", "too late")
        with pytest.raises(RolledBack, match="too late"):
            await shop.result("never-begun")
        async with serving(world, order):
            ends = [asyncio.create_task(shop.result(gid)) for gid in ("refused", "cancelled", "stopped")]
            await asyncio.sleep(15)
            await shop.send_message("refused", "go", "sold out")
            await shop.cancel("cancelled", "not wanted")
            await world.coordinator.stop("stopped", "ada")
            errors = await asyncio.gather(*ends, return_exceptions=True)
    assert [type(error) for error in errors] == [RolledBack, RolledBack, Stopped]
    assert errors[0].reason == "sold out"
    assert errors[1].reason.endswith("not wanted")


@virtually
async def test_a_halt_is_reported_once_no_worker_is_left_to_try(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        raise KeyError("bug")

    async with connected(world) as shop, serving(world, wait), serving(world, order), serving(world, order):
        for call in (shop.run("order", "1"), shop.result("1")):
            with pytest.raises(NeedsAttention, match="KeyError: 'bug'"):
                await call
        assert len(world.state("1").tried) == 2
        async with serving(world, order_of(diary, "a")):
            assert await shop.result("1") == "done"


@virtually
async def test_arguments_that_the_worker_s_function_does_not_take(world: World) -> None:
    async with connected(world) as shop, serving(world, double):
        for number, arguments in enumerate([(), ("apple",), (APPLE, 2, 3)]):
            with pytest.raises(NeedsAttention, match="argument"):
                await shop.run("double", f"{number}", *arguments)
            await shop.cancel(f"{number}")
            await asyncio.sleep(5)
            assert await world.status(f"{number}") == "failed"


@pytest.mark.slow
@virtually
async def test_many_waiters(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_client, "WATCHED_MAX", 7)
    gids = [f"{number}" for number in range(20)]
    async with connected(world) as shop, serving(world, wait):
        waiters = [[asyncio.create_task(shop.run(wait, gid)) for _ in range(3)] for gid in gids]
        await asyncio.sleep(3)
        for gid, (first, *others) in reversed([*zip(gids, waiters, strict=True)]):
            first.cancel()
            await shop.send_message(gid, "go", gid)
            assert await asyncio.gather(*others) == [gid, gid]


@virtually
async def test_the_readers_of_one_workflow_share_a_request(world: World) -> None:
    async with connected(world) as shop:
        await shop.start(wait, "1")
        world.batches.clear()
        assert await asyncio.gather(*(shop.progress("1") for _ in range(100))) == [None] * 100
        assert len(world.batches) == 1


@virtually
async def test_a_waiter_outlasts_an_outage_but_a_new_call_reports_it(world: World) -> None:
    async with connected(world) as shop, serving(world, wait):
        result = asyncio.create_task(shop.run(wait, "1"))
        await asyncio.sleep(1)
        shop.link.is_cut_off = True
        for call in (shop.start(wait, "2"), shop.result("1"), shop.progress("1"), shop.cancel("1")):
            with pytest.raises(Unavailable):
                await call
        await asyncio.sleep(30)
        shop.link.is_cut_off = False
        await shop.send_message("1", "go", 7)
        assert await result == 7


@pytest.mark.parametrize("after_s", [0, 0.001, 5])
@virtually
async def test_closing_ends_the_calls_but_not_the_workflows(world: World, after_s: float) -> None:
    async with connected(world) as shop:
        await shop.start(wait, "1")
        world.hooks["progress"] = lambda _: asyncio.sleep(10)
        calls = [asyncio.create_task(each) for each in (shop.result("1"), shop.run(wait, "2"))]
        await asyncio.sleep(after_s)
        calls.append(asyncio.create_task(shop.progress("1")))
        await asyncio.sleep(0)
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(error) for error in errors] == [RuntimeError] * 3
    assert await world.status("1") == "submitted"


# --- children of another service ----------------------------------------------------------------------------


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("in_step", [True, False])
@virtually
async def test_a_rollback_reaches_a_child_of_another_service(
    world: World, diary: Diary, in_step: bool
) -> None:
    async def invoice(run: Run) -> None:
        await run.step(diary.write, "invoice", undo=diary.strike)
        await run.receive("paid")

    async def order(run: Run) -> None:
        await run.step(diary.write, "take", undo=diary.strike)
        await (run.step(billing.run, "invoice", "i") if in_step else billing.run("invoice", "i"))

    async with (
        connected(world) as shop,
        connected(world, "billing") as billing,
        serving(world, invoice, service="billing"),
        serving(world, order),
    ):
        await shop.start(order, "1")
        await asyncio.sleep(15)
        await shop.cancel("1")
        with pytest.raises(RolledBack):
            await shop.result("1")
    assert diary.lines == ["take", "invoice", "not invoice (invoice!)", "not take (take!)"]


@with_a_fault_anywhere
async def test_a_child_of_another_service_refuses(world: World, diary: Diary) -> None:
    async def invoice(run: Run) -> None:
        raise Refused("no address")

    async def order(run: Run) -> None:
        await run.step(diary.write, "take", undo=diary.strike)
        await run.step(billing.run, "invoice", "i")

    async with connected(world, "billing") as billing, serving(world, invoice, service="billing") as worker:
        worker._happens = billing.link._happens
        assert await outcome(world, order) == "rolled back: no address"
    assert diary.standing == set()


# --- which worker gets what ---------------------------------------------------------------------------------


@virtually
async def test_a_worker_gets_only_its_own_functions(world: World) -> None:
    async with connected(world) as shop, serving(world, wait) as first:
        await shop.start(wait, "waits")
        await shop.start(double, "doubles", APPLE)
        await asyncio.sleep(1)
        assert [*first.flows.worker.executions] == ["waits"]
        async with serving(world, double) as second:
            first.kill()
            assert await shop.result("doubles", returns=Item) == Item("apple", 6)
            await asyncio.sleep(5)
            assert not second.flows.worker.executions


@virtually
async def test_a_function_that_no_worker_has(world: World) -> None:
    async with connected(world) as shop, serving(world, double):
        await shop.start(wait, "1")
        await shop.start("wiat", "2")
        await asyncio.sleep(8)
        assert await world.attention("1") == ""
        await asyncio.sleep(8)
        assert "no running worker of shop has a workflow called wait" in await world.attention("1")
        async with serving(world, wait):
            await asyncio.sleep(3)
            assert await world.attention("1") == ""
            assert "called wiat" in await world.attention("2")
        await shop.cancel("2")
        assert (await world.status("2"), await world.attention("2")) == ("failed", "")


class Gauge:
    """A workflow whose step takes a while, and how many of those have run at a time."""

    def __init__(self, seconds: float = 1) -> None:
        self.begun: list[str] = []
        self.now = self.most = 0

        async def work(gid: str) -> None:
            self.begun.append(gid)
            self.now += 1
            self.most = max(self.most, self.now)
            await asyncio.sleep(seconds)
            self.now -= 1

        async def job(run: Run) -> None:
            await run.step(work, run.id)

        self.job = job


@pytest.mark.slow
@virtually
async def test_the_limits_of_the_workers_apply_to_what_a_client_has_started(world: World) -> None:
    gauge, gids = Gauge(), [f"{number}" for number in range(9)]
    async with connected(world) as shop:
        for gid in gids[:5]:
            await shop.start("job", gid)
        async with (
            serving(world, gauge.job, limits={"at_once": 2}),
            serving(world, gauge.job, limits={"at_once": 2}),
        ):
            await asyncio.gather(*(shop.run("job", gid) for gid in gids))
    assert (gauge.most, sorted(gauge.begun), {*gauge.begun[:2]}) == (2, gids, {"0", "1"})


@pytest.mark.slow
@virtually
async def test_a_rate_limit_applies_to_what_a_client_has_started(world: World) -> None:
    gauge = Gauge()
    async with connected(world) as shop, serving(world, gauge.job, limits={"per_minute": 2}):
        for gid in "123":
            await shop.start("job", gid)
        await asyncio.sleep(55)
        assert gauge.begun == ["1", "2"]
        await shop.result("3")


@pytest.mark.slow
@pytest.mark.parametrize(("running_max", "most"), [(1, 1), (3, 3), (math.inf, 8)])
@virtually
async def test_a_worker_takes_no_more_than_running_max(world: World, running_max: int, most: int) -> None:
    gauge = Gauge()
    async with connected(world) as shop, serving(world, gauge.job, wait, running_max=running_max):
        for gid in "abcd":  # these only wait, and do not count
            await shop.start(wait, gid)
        await asyncio.sleep(3)
        await asyncio.gather(*(shop.run("job", f"{number}") for number in range(8)))
    assert gauge.most == most


@pytest.mark.slow
@pytest.mark.parametrize(("grace_s", "runs"), [(0, 2), (5, 2), (20, 1), (math.inf, 1)])
@virtually
async def test_the_grace_period(world: World, grace_s: float, runs: int) -> None:
    """The worker keeps its lease meanwhile, and takes no new workflow."""
    gauge = Gauge(10)
    async with connected(world) as shop, serving(world, gauge.job, grace_s=grace_s) as leaving:
        await shop.start("job", "1")
        await until(lambda: gauge.begun)
        closing = asyncio.create_task(leaving.flows.close())
        async with serving(world, gauge.job):
            await asyncio.gather(shop.result("1"), shop.run("job", "2"), closing)
    assert sorted(gauge.begun) == ["1"] * runs + ["2"]


@pytest.mark.parametrize("setting", [{"grace_s": -1}, {"grace_s": math.nan}, {"running_max": 0}], ids=str)
def test_a_setting_that_is_out_of_range(setting: dict) -> None:
    with pytest.raises(ValueError, match=next(iter(setting))):
        Workflows("shop", **setting)


@pytest.mark.slow
@without_a_time_limit
async def test_a_late_relay_finds_the_start_of_a_caller_in_its_tombstone(world: World) -> None:
    async with connected(world) as shop, serving(world, double):
        with closing(sqlite3.connect(":memory:")) as database:
            outbox.create_table(database)
            shop.start_in_transaction(database, double, "1", APPLE, 5)
            (payload,) = database.execute("SELECT payload FROM quorumlog_outbox").fetchone()
        await shop.run(double, "1", APPLE, 5)
    await asyncio.sleep(RETENTION_S * 1.5)
    assert (await world.coordinator.workflows.get_workflow("1", "shop")).was_removed
    assert (await world.request("start", payload)).status == 200
