"""A replay whose children or messages differ from the journal halts, until an operator accepts that."""

import asyncio
from dataclasses import make_dataclass
from functools import partial

import pytest

from quorumlog import NeedsAttention, Run
from quorumlog._protocol.holds import DIFFERS
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act, refusal, request
from tests.library.workflows.world import World, outcome, run_for, running, virtually


def paying(world: World, diary: Diary):
    async def payment(run: Run, line: str, *_: object) -> str:
        await run.sleep(2)
        return await run.step(diary.write, line)

    return running(world, payment, service="bank")


async def start_and_await(run: Run, child, gid: str, line: str) -> str:
    await child.start(gid, line)
    return await child.result(gid)


CALLS = {
    "run": lambda run, child, gid, line: child.run(gid, line, gid),
    "step": lambda run, child, gid, line: run.step(child.run, gid, line),
    "start": start_and_await,
}


def ordering(child, how: str, lines: dict[str, str]):
    async def order(run: Run, *_: object) -> list[str]:
        return [await CALLS[how](run, child, f"pay-{name}", line) for name, line in lines.items()]

    return order


async def halts(world: World, function, reason: str) -> None:
    with pytest.raises(NeedsAttention, match=f"{DIFFERS}: .*{reason}.*quorumlog tx accept"):
        await outcome(world, function)


@pytest.mark.slow
@pytest.mark.parametrize("how", CALLS)
@virtually
async def test_a_start_with_another_id_halts_until_the_recorded_one_is_first(world, diary, how: str) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, how, {"eu": "a"}))
        await halts(world, ordering(child, how, {"us": "b"}), "pay-eu here, .* for pay-us")
        await asyncio.sleep(5)
        assert diary.lines == ["a"]
        await run_for(60, world, ordering(child, how, {"eu": "a", "us": "b"}))
    assert diary.lines == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["run", "start"])
@virtually
async def test_only_accept_lets_a_start_with_another_id_go_on(world: World, diary: Diary, how: str) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, how, {"eu": "a"}))
        assert "409 workflow 1 was not changed: it has not halted" in await refusal(world, "accept?")
        async with running(world, ordering(child, how, {"us": "b"})) as flow:
            await asyncio.sleep(10)
            assert "it is not held" in await refusal(world, "release?")
            await act(world, "retry?")
            await asyncio.sleep(10)
            await act(world, "accept?dry_run=true")
            await asyncio.sleep(10)
            assert diary.lines == ["a"]
            await act(world, "accept?")
            assert await flow.result("1") == ["b!"]
        assert "accept" in str((await request(world, "GET", "1"))[1]["timeline"])


@pytest.mark.slow
@virtually
async def test_what_is_recorded_after_an_accept_is_compared(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:

        def paying_twice(first: str, second: str):
            async def order(run: Run) -> None:
                await child.start("first", first)
                await run.event("go")
                await run.step(diary.write, first)
                await child.start("second", second)
                await run.event("never")
                await run.step(diary.write, second)

            return order

        await run_for(1, world, paying_twice("a", "b"))
        await act(world, "send?event=go")
        await halts(world, paying_twice("x", "b"), "first, had another")
        await act(world, "accept?")
        await run_for(10, world, paying_twice("x", "b"))
        await act(world, "send?event=never")
        await halts(world, paying_twice("x", "z"), "second, had another")


@virtually
async def test_an_unfinished_call_with_other_data_halts(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, ordering(child, "run", {"eu": "a"}))
        with pytest.raises(NeedsAttention, match="its unfinished call of the workflow pay-eu"):
            await outcome(world, ordering(child, "run", {"eu": "b"}))


@virtually
async def test_other_data_in_a_finished_call_halts_nothing_by_itself(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, starting(child, {"p": ("Thank you",)}))
        assert await outcome(world, starting(child, {"p": ("Many thanks",)})) == "done"
    assert diary.lines == ["Thank you"]


def starting(child, calls: dict[str, tuple], **options):
    async def order(run: Run) -> str:
        for gid, arguments in calls.items():
            await child.start(gid, *arguments, **options)
        await run.sleep(30)
        return "done"

    return order


@virtually
async def test_recorded_starts_may_change_places_but_not_arguments(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, starting(child, {"p": ("a",), "q": ("b",)}))
        await halts(world, starting(child, {"p": ("b",), "q": ("a",)}), "have changed places")
        assert await outcome(world, starting(child, {"q": ("b",), "p": ("a",)})) == "done"
    assert sorted(diary.lines) == ["a", "b"]


@virtually
async def test_a_child_may_get_another_credential_and_an_added_field(world: World) -> None:
    def parcel(*fields):
        kind = make_dataclass("Parcel", [("kg", int), *fields])

        async def pack(run: Run, parcel, token: str) -> None: ...

        pack.__annotations__["parcel"] = kind
        return kind(3), running(world, pack, service="warehouse")

    old, worker = parcel()
    async with worker as child:
        await run_for(1, world, starting(child, {"p": (old, "old")}))
    new, worker = parcel(("is_fragile", bool, False))
    async with worker as child:
        assert await outcome(world, starting(child, {"p": (new, "new")})) == "done"


@virtually
async def test_a_fingerprint_stands_for_the_arguments_of_a_child(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:
        await run_for(1, world, starting(child, {"p": ("a",)}, fingerprint="same"))
        assert await outcome(world, starting(child, {"p": ("b",)}, fingerprint="same")) == "done"


@virtually
async def test_a_deploy_may_add_the_start_of_another_function(world: World, diary: Diary) -> None:
    async def survey(run: Run) -> None:
        await run.step(diary.write, "b")

    async with paying(world, diary) as child, running(world, survey, service="mail") as added:

        async def order(run: Run) -> None:
            await added.start("survey")
            await starting(child, {"p": ("a",)})(run)

        await run_for(1, world, starting(child, {"p": ("a",)}))
        await outcome(world, order)
    assert sorted(diary.lines) == ["a", "b"]


@virtually
async def test_a_patch_may_add_an_equal_start(world: World, diary: Diary) -> None:
    async with paying(world, diary) as child:

        async def order(run: Run) -> None:
            for name in ("new", "old") if await run.patched("twice") else ("old",):
                await CALLS["run"](run, child, f"pay-{name}", "a")

        await run_for(1, world, ordering(child, "run", {"old": "a"}))
        await outcome(world, order)
    assert diary.lines == ["a"]


async def listen(run: Run) -> None:
    await run.event("never")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (("m1", 5), ("m2", 5), "with another id or name"),
    ],
)
@pytest.mark.parametrize("kind", ["message", "event"])
@virtually
async def test_another_message_or_event_halts(world: World, kind: str, old, new, reason: str) -> None:
    async with running(world, listen, service="mail") as other:

        def sending(name: str, value: int):
            async def order(run: Run) -> str:
                if kind == "event":
                    await other.send("inbox", name, value)
                else:
                    await other.send_message("inbox", "note", value, message_id=name)
                await run.sleep(30)
                return "done"

            return order

        await other.start("inbox")
        await run_for(1, world, sending(*old))
        await halts(world, sending(*new), reason)
        assert await outcome(world, sending(*old)) == "done"
        assert len(world.journal("inbox", kind)) == 1


@virtually
async def test_an_unfinished_step_does_not_send_its_message_under_another_id(world: World) -> None:
    async with running(world, listen, service="mail") as other:

        def sending(message_id: str):
            async def order(run: Run) -> None:
                await run.step(partial(other.send_message, message_id=message_id), "inbox", "note", 5)

            return order

        await run_for(1, world, sending("m1"))  # its attempts fail, since the receiver does not exist yet
        await other.start("inbox")
        await halts(world, sending("m2"), "with another id or name")
        await outcome(world, sending("m1"))
        assert len(world.journal("inbox", "message")) == 1
