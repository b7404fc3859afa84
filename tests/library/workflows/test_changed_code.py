"""What happens to an unfinished workflow when its code has a bug, or changes."""

import asyncio
import sys
import types
from collections.abc import Callable
from functools import partial

import pydantic
import pytest

from quorumlog import (
    NeedsAttention,
    Run,
    SyncRun,
    Workflows,
)
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    outcome,
    outcome_of,
    run_for,
    running,
    virtually,
)


@virtually
async def test_a_bug_reaches_the_caller_and_the_next_start_goes_on(world: World, diary: Diary) -> None:
    async def order(run: Run) -> str:
        return await run.step(diary.write, "a") + 1

    async with running(world, order) as flow:
        with pytest.raises(TypeError, match="can only concatenate str"):
            await flow.run("1")
        with pytest.raises(NeedsAttention, match="TypeError: can only concatenate str"):
            await flow.run("1")
    async with running(world, order_of(diary, "a")) as flow:
        assert await flow.run("1") == "done"
    assert diary.lines == ["a"]


@virtually
async def test_changed_code_stops_and_names_both_ways(world: World, diary: Diary) -> None:
    async with running(world, order_of(diary, "a", "b")) as order:
        world.fault_at = "done is stored"
        await order.process.or_ends(order.run("1"))

    async def order(run: Run) -> None:
        await run.sleep(1)

    async with running(world, order) as flow:
        with pytest.raises(NeedsAttention, match="step 01 was step write, and now it is sleep pause"):
            await flow.run("1")
    async with running(world, order_of(diary)) as flow:
        with pytest.raises(
            Exception, match="step 01 was step write, and now its function returns without it"
        ):
            await flow.run("1")
    async with running(world, order_of(diary, "a", "b")) as flow:  # the old code
        assert await flow.run("1") == "done"
    assert diary.lines == ["a", "b"]


@virtually
async def test_a_result_that_is_not_json_blocks_retries_of_its_step(world: World, diary: Diary) -> None:
    async def order(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(lambda: iter(diary.write("b")))

    for _ in range(2):
        async with running(world, order) as flow:
            with pytest.raises(NeedsAttention, match=r"Convert it to JSON.*Step 02 was executed"):
                await flow.run("1")
    assert diary.lines == ["a", "b"]
    await world.coordinator.retry("1", "ada")
    async with running(world, order_of(diary, "a")) as flow:
        assert await flow.run("1") == "done"


@virtually
async def test_the_logger_is_silent_during_replay(world: World, diary: Diary, caplog) -> None:
    caplog.set_level("INFO")

    async def order(run: Run) -> None:
        for line in "abc":
            run.logger.info("%s comes", line)
            await run.step(diary.write, line)

    async with running(world, order) as flow:
        world.fault_at = "done is stored"
        await flow.process.or_ends(flow.run("1"))
    async with running(world, order) as flow:
        await flow.run("1")
    told = [record.getMessage() for record in caplog.records if record.name == "quorumlog.workflows"]
    assert told == ["workflow 1: a comes", "workflow 1: b comes", "workflow 1: c comes"]


class Cards:
    def charge(self) -> str:
        return "card"

    @staticmethod
    def refund() -> str:
        return "card"


class Accounts:
    def charge(self) -> str:
        return "account"

    @staticmethod
    def refund() -> str:
        return "account"


def in_module(monkeypatch: pytest.MonkeyPatch, name: str) -> Callable:
    """Return a function `charge` of a new module."""
    module = types.ModuleType(name)
    module.charge = types.FunctionType(
        (lambda: "old").__code__.replace(co_name="charge", co_qualname="charge"), vars(module)
    )
    monkeypatch.setitem(sys.modules, name, module)
    return module.charge


def calling(function: Callable):
    async def order(run: Run) -> object:
        result = await run.step(function)
        await run.sleep(1)
        return result

    return order


CHANGES = {
    "module": lambda patch: (in_module(patch, "cards"), in_module(patch, "accounts")),
    "method": lambda _: (Cards().charge, Accounts().charge),
    "static method": lambda _: (Cards.refund, Accounts.refund),
    "partial": lambda _: (partial(Cards.charge, None), partial(Accounts.charge, None)),
    "lambda": lambda _: (lambda: Cards().charge(), lambda: Accounts().charge()),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("change", CHANGES)
@virtually
async def test_another_function_of_the_same_name_is_noticed(
    world: World, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    old, new = CHANGES[change](monkeypatch)
    await run_for(0.1, world, calling(old))
    with pytest.raises(
        NeedsAttention, match=r"(?i)nondeterminism: step 01 was .*cards.*now it is .*accounts"
    ):
        await outcome(world, calling(new))
    assert await outcome(world, calling(old)) == old()


@pytest.mark.parametrize("is_still_imported", [False, True])
@virtually
async def test_a_function_may_move_to_another_module(
    world: World, monkeypatch: pytest.MonkeyPatch, is_still_imported: bool
) -> None:
    await run_for(0.1, world, calling(in_module(monkeypatch, "cards")))
    moved = sys.modules["cards"].charge = in_module(monkeypatch, "payments")
    if not is_still_imported:
        del sys.modules["cards"].charge
    assert await outcome(world, calling(moved)) == "old"
    assert world.events.count("call begins") == 1


@pytest.mark.parametrize("is_blocking", [False, True])
@virtually
async def test_no_except_clause_catches_nondeterminism(world: World, diary: Diary, is_blocking: bool) -> None:
    async def order(run: Run) -> None:
        try:
            await run.step(Cards.refund)
        except BaseException:
            await run.step(diary.write, "bill")

    def blocking(run: SyncRun) -> None:
        try:
            run.step(Cards.refund)
        except BaseException:
            run.step(diary.write, "bill")

    blocking.__name__ = "order"
    await run_for(0.1, world, calling(Cards().charge))
    with pytest.raises(NeedsAttention, match="step 01 was step charge, and now it is step refund"):
        await outcome(world, blocking if is_blocking else order)
    assert not diary.lines


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("combinator", ["run.gather", "as_finished", "asyncio.gather", "TaskGroup"])
@virtually
async def test_all_branches_resume_once_a_bug_in_one_is_fixed(
    world: World, diary: Diary, combinator: str
) -> None:
    def order_with(divisor: int):
        async def buggy(run: Run) -> float:
            await run.sleep(0.5)
            return 1 / divisor

        async def other(run: Run) -> None:
            for line in "ab":
                await run.step(diary.write_slowly, line)

        async def order(run: Run) -> str:
            if combinator == "run.gather":
                await run.gather(buggy, other)
            elif combinator == "as_finished":
                [pair async for pair in run.as_finished(buggy, other)]
            elif combinator == "asyncio.gather":
                await asyncio.gather(buggy(run), other(run))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(buggy(run))
                    group.create_task(other(run))
            return "done"

        return order

    with pytest.raises((ZeroDivisionError, ExceptionGroup)):
        await outcome(world, order_with(0))
    assert "division by zero" in await world.attention("1")
    assert await outcome(world, order_with(1)) == "done"
    assert diary.once == ["a", "b"]


def parent_with(children: dict[str, object], model: type = dict) -> tuple[Workflows, Callable]:
    """Return a worker whose order runs these children with these arguments, and then sleeps."""
    flows = Workflows("shop")

    async def pack(run: Run, parcel) -> str:
        await run.sleep(1)
        return "packed"

    async def insure(run: Run, parcel) -> str:
        return "insured"

    pack.__annotations__["parcel"] = model
    known = {"pack": flows.workflow(pack), "insure": flows.workflow(insure)}

    @flows.workflow
    async def order(run: Run) -> list[str]:
        found = [await run.step(known[name].run, name, parcel) for name, parcel in children.items()]
        await run.sleep(5)
        return found

    return flows, order


@virtually
async def test_a_new_child_does_not_get_the_result_of_another_one(world: World) -> None:
    flows, order = parent_with({"pack": {}})
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(2)
    with pytest.raises(NeedsAttention, match=r"was step pack\.run, and now it is step insure\.run"):
        await outcome_of(world, lambda: parent_with({"insure": {}, "pack": {}}))


@virtually
async def test_a_model_that_a_child_got_may_gain_a_field_with_a_default(world: World) -> None:
    old = pydantic.create_model("Parcel", weight=(int, ...))
    new = pydantic.create_model("Parcel", weight=(int, ...), is_fragile=(bool, False))
    flows, order = parent_with({"pack": old(weight=1)}, old)
    async with Process(world, flows):
        await order.start("1")
        await asyncio.sleep(0.5)
    assert await outcome_of(world, lambda: parent_with({"pack": new(weight=1)}, new)) == ["packed"]


@virtually
async def test_an_inserted_step_never_gets_the_barrier_of_a_step_that_was_running(world: World) -> None:
    """The participant would skip the inserted step as a duplicate, and apply the old one twice."""

    def version(*, is_new: bool) -> Callable:
        async def order(run: Run) -> None:
            if is_new and await run.patched("check"):
                await run.post("http://bank/check")
            await run.post("http://bank/charge")

        return order

    async with running(world, version(is_new=False)) as flow:
        world.fault_at = "call is done"
        await flow.process.or_ends(flow.run("1"))
    await outcome(world, version(is_new=True))
    assert [(url, params["branch_id"]) for url, params, _ in world.posts] == [
        ("http://bank/charge", "01")
    ] * 2
