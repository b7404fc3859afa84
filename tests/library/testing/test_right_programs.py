"""Programs that follow the guides pass `everywhere`, and `across_deploy` with unchanged code."""

import asyncio
import inspect
from contextlib import closing, suppress
from functools import partial

import pytest

from quorumlog import (
    NeedsAttention,
    Refused,
    Retry,
    RolledBack,
    Run,
    StepFailed,
    Workflows,
    answer_call,
    create_table,
)
from quorumlog.testing import across_deploy, everywhere, run_once

held: set[str] = set()
"""The effects that stand."""


def take(what: str) -> None:
    held.add(what)


def give_back(what: str) -> None:
    held.discard(what)


def reserve(run: Run, what: str, **options):
    return run.step(take, what, undo=give_back, **options)


def register(flows: Workflows, names: dict) -> dict:
    return {name: flows.workflow(each) for name, each in names.items() if inspect.iscoroutinefunction(each)}


def programs(flows: Workflows) -> dict:
    """Each takes "a" and "b", or neither if it is rolled back."""
    return without_children(flows) | with_children(flows)


def without_children(flows: Workflows) -> dict:
    async def point_of_no_return(run: Run) -> None:
        await reserve(run, "a")
        await run.point_of_no_return()
        await run.step(take, "b", timeout_s=5, retry=Retry(attempts=2))

    async def one_attempt_after_the_point(run: Run) -> None:
        await reserve(run, "a")
        await run.point_of_no_return()
        await run.step(take, "b", retry=Retry(attempts=1))

    async def tasks(run: Run) -> None:
        await asyncio.gather(reserve(run, "a"), reserve(run, "b"))

    async def task_group(run: Run) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(reserve(run, "a"))
            group.create_task(reserve(run, "b"))

    async def race(run: Run) -> None:
        await reserve(run, "a")
        async for index, _ in run.as_finished(lambda run: reserve(run, "b"), lambda run: run.sleep(3600)):
            if index:
                raise Refused("too slow")
            break

    async def timeouts(run: Run) -> None:
        await reserve(run, "a", timeout_s=1, retry=Retry(attempts=3))
        with suppress(TimeoutError):
            await run.event("never", timeout_s=86_400)
        await reserve(run, "b", retry=Retry(attempts=1))

    async def thread_with_a_timeout(run: Run) -> None:
        await reserve(run, "a", timeout_s=1)
        await reserve(run, "b", timeout_s=1)

    async def caught_failure(run: Run) -> None:
        await reserve(run, "a")
        await reserve(run, "b")
        with suppress(StepFailed, Refused):
            await run.step(len, "mail", timeout_s=0.5, retry=Retry(attempts=2))

    async def patched(run: Run) -> None:
        await run.lock("a", "b")
        await reserve(run, "a")
        if await run.patched("b"):
            await reserve(run, "b")
        await run.step(str, [await run.now(), await run.uuid()])

    async def rounds(run: Run, left: int = 2) -> None:
        if left:
            await run.receive("tick")
            await run.continue_as_new(left - 1)
        await reserve(run, "a")
        await reserve(run, "b")

    async def point_in_each_round(run: Run, left: int = 1) -> None:
        await run.point_of_no_return()
        await run.step(len, "mail")
        if left:
            await run.continue_as_new(left - 1)
        await run.step(take, "a")
        await run.step(take, "b")

    return register(flows, locals())


def with_children(flows: Workflows) -> dict:
    @flows.workflow
    async def pack(run: Run, what: str) -> None:
        await reserve(run, what)

    @flows.workflow
    async def ship(run: Run, what: str) -> None:
        await run.point_of_no_return()
        await run.step(take, what)

    def unpack(gid: str, what: str) -> None:
        held.discard(what)

    async def child_after_the_point(run: Run) -> None:
        await reserve(run, "a")
        await run.point_of_no_return()
        await pack.run(f"{run.id}-pack", "b")

    async def child_with_the_point(run: Run) -> None:
        await reserve(run, "a")
        await run.step(ship.run, f"{run.id}-ship", "b", undo=unpack)

    async def started_child(run: Run) -> None:
        await run.step(pack.start, f"{run.id}-pack", "b")
        await run.step(pack.run, f"{run.id}-pack", "b", undo=unpack)
        await reserve(run, "a")

    @flows.workflow
    async def refund(run: Run, what: str) -> None:
        await run.step(give_back, what)

    async def child_as_compensation(run: Run) -> None:
        async def undo(what: str) -> None:
            await refund.run(f"{run.id}-refund", what)

        await run.step(take, "a", undo=undo)
        raise Refused("sold out")

    async def children(run: Run) -> None:
        await run.gather(
            lambda run: run.step(pack.run, f"{run.id}-a", "a", undo=unpack),
            lambda run: run.step(pack.run, f"{run.id}-b", "b", undo=unpack),
        )

    async def caught_child(run: Run) -> None:
        await reserve(run, "a")
        try:
            await run.step(pack.run, f"{run.id}-1", "b", undo=unpack)
        except Refused:
            await run.step(pack.run, f"{run.id}-2", "b", undo=unpack)

    async def direct_child(run: Run) -> None:
        await reserve(run, "a")
        with suppress(RolledBack):
            await asyncio.wait_for(refund.run(f"{run.id}-refund", "c"), 3600)
        await reserve(run, "b")

    return register(flows, locals())


QUICK = ("point_of_no_return",)
NAMES = [
    pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in programs(Workflows("a"))
]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_right_program_is_not_blamed(name) -> None:
    def check(outcome) -> None:
        assert held == (set() if outcome.rolled_back else {"a", "b"})

    old, new = (programs(Workflows("shop"))[name] for _ in range(2))
    setup = {"fresh": held.clear, "check": check, "messages": {"tick": [1, 2]}}
    setup["cancels"] = name != "started_child"  # a workflow that was only started would go on
    everywhere(old, **setup)
    across_deploy(old, new, **setup)


def test_mistakes_after_a_point_of_no_return_are_still_found() -> None:
    def refuse() -> None:
        raise Refused("no courier")

    async def really_refuses(run: Run) -> None:
        await run.point_of_no_return()
        await run.step(refuse)

    async def ignores_a_refusal(run: Run) -> None:
        await run.point_of_no_return()
        with suppress(Refused):
            await run.step(take, "a")

    flows = Workflows("shop")
    with pytest.raises(NeedsAttention, match="after its point of no return"):
        run_once(flows.workflow(really_refuses))
    with pytest.raises(AssertionError, match="it refuses"):
        everywhere(flows.workflow(ignores_a_refusal), fresh=held.clear, check=lambda _: bool(held))


@pytest.mark.slow
@pytest.mark.parametrize("is_caught", [False, True])
def test_a_barrier_stops_a_late_call_that_has_no_compensation(connect, is_caught) -> None:
    async def order(run: Run) -> bool:
        try:
            await run.post("http://shop/take", "a")
        except Refused:
            if not is_caught:
                raise
            return False
        return True

    def fresh() -> None:
        held.clear()
        with closing(connect()) as db, db:
            db.execute("DELETE FROM dtm_barrier")

    create_table(connect)
    everywhere(
        Workflows("shop").workflow(order),
        services={"http://shop/take": partial(answer_call, connect, lambda cursor, what: take(what))},
        fresh=fresh,
        check=lambda outcome: bool(held) == bool(outcome.result),
    )
