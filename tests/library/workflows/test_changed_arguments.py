"""Replays in which a step gets other arguments than in the first run."""

import asyncio
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime
from functools import partial
from itertools import count, permutations, product

import pytest

from quorumlog import NeedsAttention, Refused, Run
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act
from tests.library.workflows.world import World, outcome, run_for, running, virtually

STOCK = {"apples": 10}


@dataclass
class Payment:
    euros: int
    at: datetime | None = None
    card_token: str = ""


def charge(what: object = None, more: object = None) -> None: ...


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


@pytest.mark.sampled(cases=2)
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
        assert not is_recorded or len(diary.lines) <= 2 * len(before)


@virtually
async def test_steps_that_have_changed_places_are_undone_with_their_own_results(world, diary) -> None:
    await run_for(5, world, reserving(diary, "abc"), [])
    await world.cancel("1")
    assert await outcome(world, reserving(diary, "cab"), []) == "rolled back: cancelled"
    assert sorted(diary.lines[6:]) == ["not a (a!)", "not b (b!)", "not c (c!)"]


@pytest.mark.sampled(cases=2)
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
        await run.step(charge, *make_arguments(), undo=lambda *got: diary.write(f"refund {got[0]}"))
        await run.event("go")

    return order


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "make", [lambda euros: [euros], lambda euros: [Payment(euros)], lambda day: [date.fromordinal(day)]]
)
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
        lambda: [90, object()],
        lambda: [90, STOCK],
    ],
)
@virtually
async def test_an_undo_runs_in_spite_of_clients_and_shared_state(world, diary, make) -> None:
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


def reserving_and_confirming(diary: Diary, first, second, make=uuid.uuid4):
    async def order(run: Run, number: str) -> object:
        reference = make()
        await run.step(lambda *_: None, number, first(reference), name="reserve")
        await run.event("go")
        if second is None:
            return str(reference)
        return await run.step(lambda *_: diary.write("confirmed"), number, second(reference), name="confirm")

    return order


FORMS = {
    "itself": lambda value: value,
    "text": str,
    "in a dict": lambda value: {"currency": "EUR", "reference": str(value)},
    "as a key": lambda value: {str(value): 1},
    "in a path": lambda value: f"/reservations/{value}",
    "in a URL": lambda value: f"https://shop/confirm?id={value}",
    "hex": lambda value: value.hex,
    "in many rows": lambda value: [{"id": n, "reference": str(value)} for n in range(100)],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [*(("itself", each) for each in [*FORMS, None]), *((each, "in a path") for each in FORMS)],
)
@virtually
async def test_a_value_that_a_step_did_not_get_reaches_nothing(world: World, diary, first, second) -> None:
    order = reserving_and_confirming(diary, FORMS[first], FORMS.get(second))
    await run_for(1, world, order, "order-7")
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="the new value would reach"):
        await outcome(world, order, "order-7")
    assert diary.lines == []


SETTINGS = {"currency": "EUR", "greeting": "Thank you"}
CHANNEL = "web shop"
TICKS = count(1_800_000_000)
HARMLESS = {
    "a time": lambda: datetime.fromtimestamp(next(TICKS)),
    "a time as text": lambda: {
        "at": datetime.fromtimestamp(next(TICKS)).isoformat(),
        "in": SETTINGS["currency"],
    },
    "the same time twice": lambda: datetime(2026, 1, len(SETTINGS["greeting"])),
    "a time in a text": lambda: f"at {datetime.fromtimestamp(next(TICKS))}",
    "Unix time": lambda: [next(TICKS), SETTINGS["currency"]],
    "a changed constant": lambda: SETTINGS["greeting"],
    "a rotated token": lambda: {"Authorization": SETTINGS["greeting"], "in": SETTINGS["currency"]},
    "a new client": lambda: [httplike(), SETTINGS["currency"]],
    "another host": lambda: f"https://{SETTINGS['greeting'].split()[0]}/orders",
    "an added key": lambda: (
        {"in": SETTINGS["currency"]} | ({"via": CHANNEL} if "Many" in SETTINGS["greeting"] else {})
    ),
    "an id for tracing": lambda: uuid.uuid4().hex,
}


def httplike() -> object:
    return object()


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("kind", HARMLESS)
@virtually
async def test_a_difference_that_reaches_nothing_halts_nothing(
    world: World, diary, monkeypatch, kind
) -> None:
    def note(number: str, what: str, detail: object, currency: str = "") -> None:
        diary.write(what)

    async def order(run: Run, number: str) -> None:
        await run.step(note, number, "placed", HARMLESS[kind]())
        await run.event("go")
        detail = "Goodbye" if kind == "a changed constant" else HARMLESS[kind]()
        await run.step(note, number, "shipped", detail)
        await run.step(lambda *_: diary.write("billed"), number, SETTINGS["currency"])

    await run_for(1, world, order, "order-7")
    monkeypatch.setitem(SETTINGS, "greeting", "Many thanks")
    await world.send("1", "go")
    assert await outcome(world, order, "order-7") is None
    assert diary.lines == ["placed", "shipped", "billed"]


@pytest.mark.parametrize("extra", [lambda: next(TICKS), lambda: uuid.uuid4().hex], ids=["a time", "an id"])
@pytest.mark.parametrize("in_one_text", [False, True])
@virtually
async def test_a_new_value_in_each_run_does_not_hide_another_order(world, diary, extra, in_one_text) -> None:
    def version(items: list[str]):
        async def order(run: Run) -> None:
            for item in items:
                given = (f"{item}/{extra()}", "") if in_one_text else (item, extra())
                await run.step(lambda item, _: diary.write(item.partition("/")[0]), *given)
                await run.event("go")

        return order

    await run_for(1, world, version(["apple", "bread"]))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="have changed places"):
        await outcome(world, version(["bread", "apple"]))
    assert diary.lines == ["apple"]


@virtually
async def test_an_undo_halts_if_an_earlier_attempt_had_other_data(world: World, diary: Diary) -> None:
    def version(reference: str, seconds: int):
        async def order(run: Run) -> None:
            await run.step(asyncio.sleep, seconds, reference, undo=lambda *_: diary.write("undone"))
            await run.event("go")

        return order

    await run_for(1, world, version("first", 60))
    await run_for(30, world, version("second", 0))
    await world.cancel("1")
    with pytest.raises(NeedsAttention, match="had other arguments"):
        await outcome(world, version("second", 0))
    assert diary.lines == []


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("ending", ["goes on", "is cancelled"])
@virtually
async def test_an_operator_can_accept_a_difference(world: World, diary: Diary, ending: str) -> None:
    async def order(run: Run) -> None:
        await run.step(charge, reference := uuid.uuid4(), undo=lambda _: diary.write("is cancelled"))
        await run.event("go")
        await run.step(lambda _: diary.write("goes on"), reference)

    await run_for(1, world, order)
    await (world.send("1", "go") if ending == "goes on" else world.cancel("1"))
    async with running(world, order) as flow:
        with pytest.raises(NeedsAttention, match="tx accept"):
            await flow.run("1")
        await act(world, "retry?")
        await asyncio.sleep(2)
        assert diary.lines == []
        await act(world, "accept?")
        await asyncio.sleep(2)
    assert diary.lines == [ending]


@dataclass(frozen=True)
class Plan:
    euros: int


@pytest.mark.parametrize("form", ["a variable of a lambda", "a frozen constant"])
@virtually
async def test_an_undo_does_not_get_a_constant_that_a_deploy_has_changed(world: World, diary, form) -> None:
    def version(euros: int):
        plan = Plan(euros)

        async def order(run: Run) -> None:
            if form == "a frozen constant":
                await run.step(charge, plan, undo=lambda _: diary.write("refund"))
            else:
                await run.step(lambda: charge(euros), undo=lambda: diary.write("refund"))
            await run.event("go")

        return order

    await run_for(1, world, version(90))
    await world.cancel("1")
    with pytest.raises(NeedsAttention, match="had other arguments"):
        await outcome(world, version(100))
    assert diary.lines == []


@virtually
async def test_accepted_steps_still_get_their_own_results_in_another_order(world: World, diary) -> None:
    await run_for(5, world, reserving(diary, "abc"), [])
    await world.send("1", "go")
    with pytest.raises(NeedsAttention):
        await outcome(world, reserving(diary, "bdca"), [])
    await act(world, "accept?")
    assert await outcome(world, reserving(diary, "cab"), []) == {"a": "a!", "b": "b!", "c": "c!"}


@pytest.mark.slow
@virtually
async def test_a_list_in_another_order_reaches_no_new_step(world: World, diary: Diary) -> None:
    def version(*names: str):
        async def order(run: Run) -> None:
            prices = await run.step(lambda names: [*map(len, names)], [*names])
            await run.event("go")
            for name, price in zip(names, prices, strict=True):
                await run.step(diary.write, f"{name} pays {price}")

        return order

    await run_for(1, world, version("anna", "robert"))
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="the new value would reach"):
        await outcome(world, version("robert", "anna"))
    assert diary.lines == []


@virtually
async def test_a_value_that_a_step_did_not_get_reaches_no_url(world: World) -> None:
    async def order(run: Run) -> None:
        await run.step(charge, reference := uuid.uuid4())
        await run.event("go")
        await run.post(f"http://shop/holds/{reference}/confirm")

    await run_for(1, world, order)
    await world.send("1", "go")
    with pytest.raises(NeedsAttention, match="the new value would reach"):
        await outcome(world, order)


@virtually
async def test_an_undo_gets_an_argument_that_a_deploy_has_added(world: World, diary: Diary) -> None:
    await run_for(1, world, paying(diary, lambda: [90]))
    await world.cancel("1")
    assert await outcome(world, paying(diary, lambda: [90, "EUR"])) == "rolled back: cancelled"
