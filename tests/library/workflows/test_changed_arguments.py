"""Replays in which a step gets other arguments than in the first run."""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import permutations, product

import pytest
from pydantic import BaseModel, SecretStr

from quorumlog import NeedsAttention, Refused, Run
from quorumlog.workflows.digests import digest_of_call
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act
from tests.library.workflows.world import World, outcome, run_for, running, virtually

STOCK = {"apples": 10}


@dataclass
class Payment:
    euros: int
    at: datetime | None = None
    card_token: str = ""


class Login(BaseModel):
    user: str
    pin: SecretStr


def charge(what: object = None, password: object = None) -> None: ...


def digest(*arguments: object, function=charge, gid: str = "1") -> str:
    return digest_of_call(gid, function, arguments).text()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (90, 100),
        (9.5, 10.5),
        ("apple", "bread"),
        (Decimal(90), Decimal(100)),
        (uuid.UUID(int=1), uuid.UUID(int=2)),
        ("http://shop/a", "http://shop/b"),
        (["a", "b"], ["a", "c"]),
        ({"euros": 90}, {"euros": 100}),
        (Payment(90), Payment(100)),
        (Login(user="ann", pin="1"), Login(user="bob", pin="1")),
    ],
)
def test_other_values_have_another_digest(first, second) -> None:
    assert digest(first) != digest(second)
    assert digest(function=partial(charge, first)) != digest(function=partial(charge, second))
    assert digest(function=lambda: charge(first)) != digest(function=lambda: charge(second))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (object(), object()),
        ("postgresql://ann:one@a/shop?x=1", "postgresql://bob:two@b/shop"),
        (datetime(2026, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=UTC)),
        ("at 2026-01-01T10:00:00", "at 2027-01-01T11:00:00"),
        (1_800_000_000, 1_800_000_001),
        (1_800_000_000.5, 1_800_000_001.25),
        (1_800_000_000_000, 1_800_000_000_001),
        (812.123456789, 3.987654321),
        (["a", "b"], ["b", "a"]),
        ({"api_key": "one"}, {"api_key": "two"}),
        (Payment(90, datetime(2026, 1, 1, tzinfo=UTC), "one"), Payment(90, None, "two")),
        (Login(user="ann", pin="1"), Login(user="ann", pin="2")),
        ([*range(1_000)], [*range(2_000)]),
    ],
)
def test_connections_times_and_credentials_do_not_count(first, second) -> None:
    assert digest(first) == digest(second)


def test_a_digest_says_nothing_about_a_password_or_about_other_workflows() -> None:
    assert digest(90, "one") == digest(90, "two")
    assert digest(90) != digest(90, gid="2")


def test_any_value_has_a_digest() -> None:
    circle: list = []
    circle.append(circle)
    for value in (circle, float("nan"), float("inf"), 10**5_000, "\ud800", {1: 2, None: 3}):
        assert digest(value).startswith("1:")


def reserving(diary: Diary, order: str):
    """Return a workflow that loops over its items in the order of one process's sets."""

    async def reserve(run: Run, items: list[str]) -> dict[str, str]:
        reserved = {}
        for item in order:
            reserved[item] = await run.step(diary.write, item, undo=diary.strike)
            await run.step(diary.write_slowly, f"sent {reserved[item]}", name="send")
        await run.event("go")
        return reserved

    return reserve


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize("seconds", [0.5, 1.5, 2.5])
@pytest.mark.parametrize("order", [*map("".join, permutations("abc"))])
@virtually
async def test_steps_that_change_places_are_neither_skipped_nor_repeated(
    world: World, diary: Diary, order: str, seconds: float, is_recorded: bool
) -> None:
    items = [*"abc"] * is_recorded
    await run_for(seconds, world, reserving(diary, "abc"), items)
    before = [line for line in diary.lines if len(line) == 1]
    await world.send("1", "go")
    if sorted(order[: len(before)]) == before:
        assert await outcome(world, reserving(diary, order), items) == {"a": "a!", "b": "b!", "c": "c!"}
        assert sorted(diary.lines) == ["a", "b", "c", "sent a!", "sent b!", "sent c!"]
    else:
        with pytest.raises(NeedsAttention, match="have changed places"):
            await outcome(world, reserving(diary, order), items)
        assert len(diary.lines) == len({*diary.lines})
        assert not is_recorded or len(diary.lines) == 2 * len(before)


@virtually
async def test_steps_that_have_changed_places_are_undone_with_their_own_results(world, diary) -> None:
    await run_for(5, world, reserving(diary, "abc"), [])
    await world.cancel("1")
    assert await outcome(world, reserving(diary, "cab"), []) == "rolled back: cancelled"
    assert sorted(diary.lines[6:]) == ["not a (a!)", "not b (b!)", "not c (c!)"]


@pytest.mark.parametrize("fates", [*product(["done", "running", "refused"], repeat=2)][1:], ids="-".join)
@virtually
async def test_steps_may_change_places_only_if_both_are_done(world: World, diary: Diary, fates) -> None:
    """Otherwise the replay halts at the first of them, before the function can act on a wrong outcome."""
    fate_of = dict(zip("ab", fates, strict=True))

    async def take(item: str) -> None:
        diary.write(item)
        if fate_of[item] == "refused":
            raise Refused("sold out")
        await asyncio.sleep(60 if fate_of[item] == "running" else 0)

    def taking(items: str):
        async def order(run: Run, basket: list[str]) -> None:
            for item in items:
                with suppress(Refused):
                    await run.step(take, item, undo=charge)
                diary.write(f"after {item}")
            await run.event("go")

        return order

    await run_for(1, world, taking("ab"), ["a", "b"])
    diary.lines.clear()
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, taking("ba"), ["a", "b"])
    assert diary.lines == []


def paying(diary: Diary, make_arguments):
    async def order(run: Run) -> None:
        await run.step(lambda *_: None, *make_arguments(), undo=lambda *got: diary.write(f"refund {got[0]}"))
        await run.event("go")

    return order


@pytest.mark.parametrize("make", [lambda euros: [euros], lambda euros: [Payment(euros)]])
@virtually
async def test_an_undo_waits_for_code_that_gives_it_what_its_step_got(world: World, diary, make) -> None:
    await run_for(1, world, paying(diary, partial(make, 90)))
    await world.cancel("1")
    with pytest.raises(NeedsAttention, match="had other arguments in the first run than its compensation"):
        await outcome(world, paying(diary, partial(make, 100)))
    assert await outcome(world, paying(diary, partial(make, 90))) == "rolled back: cancelled"
    assert diary.lines == [f"refund {make(90)[0]}"]


@virtually
async def test_an_operator_can_undo_such_a_step_by_hand(world: World, diary: Diary) -> None:
    order = paying(diary, lambda: [uuid.uuid4()])
    await run_for(1, world, order)
    await world.cancel("1")
    async with running(world, order) as flow:
        with pytest.raises(NeedsAttention):
            await flow.run("1")
        await act(world, "done?step=01/compensate")
        await asyncio.sleep(2)
    assert (await world.status("1"), diary.lines) == ("failed", [])


@pytest.mark.parametrize(
    "make",
    [
        lambda: [90, time.time(), object()],
        lambda: [90, STOCK],
        lambda: [90, *["EUR"] * (10 - STOCK["apples"])],
    ],
)
@virtually
async def test_an_undo_runs_in_spite_of_times_shared_state_and_added_arguments(world, diary, make) -> None:
    STOCK["apples"] = 10
    await run_for(1, world, paying(diary, make))
    STOCK["apples"] = 9
    await world.cancel("1")
    assert await outcome(world, paying(diary, make)) == "rolled back: cancelled"
    assert diary.lines == ["refund 90"]


@virtually
async def test_other_arguments_alone_halt_no_workflow(world: World, diary: Diary) -> None:
    order = paying(diary, lambda: [uuid.uuid4()])
    await run_for(1, world, order)
    await world.send("1", "go")
    assert await outcome(world, order) is None


@virtually
async def test_other_arguments_are_compared_with_values_that_have_corrections(world: World) -> None:
    async def order(run: Run, counts) -> None:
        await run.step(lambda: {202: 98})
        await run.step(charge, uuid.uuid4())
        await run.event("go")

    await run_for(1, world, order, {400: 2})
    await world.send("1", "go")
    assert await outcome(world, order, {400: 2}) is None


@virtually
async def test_code_from_before_a_patch_does_not_go_on_with_other_amounts(world: World, diary: Diary) -> None:
    def version(patch: str):
        async def order(run: Run) -> str:
            has_discount = await run.patched("discount") if patch == "added" else patch == "removed"
            await run.step(charge, euros := 100 - 10 * has_discount)
            await run.event("go")
            return await run.step(diary.write, f"invoice of {euros}")

        return order

    await run_for(1, world, version("added"))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="ran with the patch discount"):
        await outcome(world, version("missing"))
    assert await outcome(world, version("removed")) == "invoice of 90!"


@pytest.mark.parametrize("is_recorded", [False, True])
@virtually
async def test_a_suspension_does_not_give_an_undo_another_random_id(
    world: World, early_suspension, is_recorded: bool
) -> None:
    async def order(run: Run) -> None:
        await run.step(charge, await run.uuid() if is_recorded else uuid.uuid4(), undo=charge)
        await run.event("never")

    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(5)
        assert world.state("1").is_suspended == is_recorded
        await flow.cancel("1")
        await asyncio.sleep(2)
        assert await world.status("1") == "failed"
