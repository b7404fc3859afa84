"""Single steps: their results, refusals and retries."""

import asyncio
import dataclasses
import re
from collections.abc import Awaitable, Callable
from datetime import timedelta

import pydantic
import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    RolledBack,
    Run,
    Workflows,
)
from quorumlog.http import Reply
from quorumlog.workflows.steps.step import check_call
from tests.library.workflows.diary import Diary, order_of
from tests.library.workflows.world import (
    Process,
    World,
    outcome,
    running,
    until,
    virtually,
    with_a_fault_anywhere,
)


class Parcel(pydantic.BaseModel):
    weight: int


@virtually
async def test_a_workflow_may_take_a_fallback_after_a_refusal(world: World, diary: Diary) -> None:
    diary.errors["a"] = [Refused("no")]

    async def order(run: Run) -> str:
        try:
            return await run.step(diary.write, "a")
        except Refused as refusal:
            return await run.step(diary.write, f"b, since {refusal}")

    async with running(world, order) as flow:
        assert await flow.run("1") == "b, since no!"


@virtually
async def test_a_step_that_fails_is_retried_and_needs_attention(world: World, diary: Diary) -> None:
    diary.errors["a"] = [OSError("no disk") for _ in range(7)]
    async with running(world, order_of(diary, "a")) as order:
        task = asyncio.create_task(order.run("1"))
        await until(lambda: len(diary.lines) == 6)
        await asyncio.sleep(0.1)
        assert (
            await world.attention("1")
            == "01/action, write: 6 failures in a row, the last one: OSError: no disk"
        )
        assert await task == "done"
    assert (diary.lines, await world.attention("1")) == (["a"] * 8, "")


@virtually
async def test_half_a_character_stops_nothing_but_its_workflow(world: World, diary: Diary) -> None:
    async def order(run: Run, way: str) -> None:
        if way == "refuse":
            raise Refused("\ud83d")
        await run.step(lambda: "\ud83d")

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match=r"rolled back: \?"):
            await flow.run("1", "refuse")
        with pytest.raises(NeedsAttention, match=r"must be JSON: .*surrogates not allowed"):
            await flow.run("2", "return")


@virtually
async def test_models_come_back_as_models(world: World) -> None:
    def double(parcel: Parcel) -> Parcel:
        return Parcel(weight=2 * parcel.weight)

    async def send(run: Run, parcel: Parcel) -> Parcel:
        return await run.step(double, await run.step(double, parcel))

    async with running(world, send) as flow:
        assert await flow.run("1", Parcel(weight=1)) == Parcel(weight=4)


@virtually
async def test_models_come_back_in_lists_and_from_other_workflows(world: World) -> None:
    def divide(parcel: Parcel) -> list[Parcel]:
        return [parcel, parcel]

    def find(weight: int) -> Parcel | None:
        return Parcel(weight=weight) if weight else None

    flows = Workflows("shop")

    @flows.workflow
    async def pack(run: Run, parcels: list[Parcel]) -> Parcel:
        return Parcel(weight=sum(parcel.weight for parcel in parcels))

    @flows.workflow
    async def send(run: Run, parcel: Parcel | None) -> list[Parcel | None]:
        packed = await run.step(pack.run, "2", await run.step(divide, parcel))
        return [packed, await run.step(find, 3), await run.step(find, 0)]

    async with Process(world, flows):
        assert await send.run("1", Parcel(weight=1)) == [Parcel(weight=2), Parcel(weight=3), None]


MISTAKES: dict[str, tuple[Callable[[Run], Awaitable[object]], str]] = {
    "called": (lambda run: run.step(abs(-3)), "pass f, 3 instead of f(3): expected a function, got int"),
    "other arguments": (lambda run: run.step(put_back, 3, 4), "too many positional"),
    "undo called": (lambda run: run.step(abs, 3, undo=abs(-3)), "got int"),
    "undo takes other arguments": (lambda run: run.step(abs, 3, undo=lambda: None), "too many positional"),
    "transaction": (lambda run: run.transaction(lambda: None, put_back, 3), "too many positional"),
    "transaction undo": (
        lambda run: run.transaction(lambda: None, lambda cursor, kilos: None, 3, undo=put_back),
        "too many positional",
    ),
    "gather": (lambda run: run.gather([put_back]), "got list"),
    "sleep": (lambda run: run.sleep(timedelta(days=1)), "timedelta"),
    "event": (lambda run: run.event("paid", timeout_s=timedelta(days=1)), "timedelta"),
}


def put_back(kilos: int) -> None: ...


@virtually
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_mistakes_of_the_caller_are_not_retried(world: World, mistake: str) -> None:
    """The step would fail forever, and nobody who waits for the workflow would hear why. A wrong `undo` would
    fail only when it is needed."""
    make, message = MISTAKES[mistake]

    async def order(run: Run) -> None:
        await make(run)

    async with running(world, order) as flow:
        with pytest.raises(TypeError, match=re.escape(message)):
            async with asyncio.timeout(60):
                await flow.run("1")
    assert world.steps("1") == []


@virtually
async def test_calls_of_other_services(world: World) -> None:
    url = "http://wallet.example/pay"
    world.answers[url] = [
        Reply(500, "oh"),
        Reply(425, ""),
        Reply(200, '{"left": 3}'),
        Reply(409, '{"message": "no"}'),
    ]

    async def order(run: Run) -> None:
        assert await run.post(url, {"euros": 3}, undo=f"{url}_back") == {"left": 3}
        await run.post(url)

    async with running(world, order) as flow:
        with pytest.raises(RolledBack, match="no"):
            await flow.run("1")
    assert [(url, params["branch_id"], params["op"], body) for url, params, body in world.posts] == [
        *[(url, "01", "action", '{"euros": 3}')] * 3,
        (url, "02", "action", "{}"),
        (f"{url}_back", "01", "compensate", '{"euros": 3}'),
    ]


class SoldOut(Refused):
    def __init__(self, item: str, *, left: int) -> None:
        super().__init__(f"only {left} of {item}")
        self.item, self.left = item, left


@dataclasses.dataclass
class Declined(Refused):
    code: int


@pytest.mark.parametrize("refusal", [SoldOut("apples", left=2), Declined(51)], ids=["class", "dataclass"])
@with_a_fault_anywhere
async def test_a_refusal_keeps_its_class_and_attributes(world: World, diary: Diary, refusal: Refused) -> None:
    diary.errors["a"] = [refusal] * 2

    async def order(run: Run) -> object:
        try:
            await run.step(diary.write, "a")
        except type(refusal) as error:
            await run.sleep(1)
            return [str(error), vars(error)]

    assert await outcome(world, order) == [str(refusal), vars(refusal)]


def test_a_call_that_was_accepted_does_not_excuse_another() -> None:
    def undo(order: int, *, result: int) -> None: ...

    for _ in range(2):
        check_call(undo, [1], is_undo=True)
        for arguments, is_undo in (([1], False), ([1, 2], True), ([], True)):
            with pytest.raises(TypeError, match="does not accept these arguments"):
                check_call(undo, arguments, is_undo=is_undo)


@virtually
async def test_an_unclear_answer_needs_attention_at_once(world: World) -> None:
    url = "http://wallet.example/pay"
    world.answers[url] = [Reply(200, '{"data": {"dtm_result": "FAILURE"}}')]

    async def order(run: Run) -> None:
        await run.post(url)
        await run.event("shipped")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(0.5)
        assert "an unclear answer" in await world.attention("1")
        world.answers[url] = [Reply(200, "")]
        await asyncio.sleep(10)
        assert (await world.attention("1"), world.steps("1")) == ("", [f"01 {url} done"])
