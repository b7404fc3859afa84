"""Concurrent steps get their own results and compensations in a replay, in whatever order, or it halts."""

import asyncio
import re
from functools import partial
from random import Random

import pytest
from pydantic import SecretStr

from quorumlog import NeedsAttention, Run
from tests.library.workflows.fingerprints import TICKS, VALUES
from tests.library.workflows.operators import act, rerun
from tests.library.workflows.world import World, outcome, run_for, running, virtually


async def in_tasks(run: Run, one, order):
    return await asyncio.gather(*(one(n, run) for n in order))


async def in_branches(run: Run, one, order):
    return await run.gather(*(partial(one, n) for n in order))


async def in_a_loop(run: Run, one, order):
    return [await one(n, run) for n in order]


async def as_second_steps(run: Run, one, order):
    async def later(n: int, run: Run):
        await run.now()
        return await one(n, run)

    return await in_tasks(run, later, order)


async def two_at_a_time(run: Run, one, order):
    slots = asyncio.Semaphore(2)

    async def limited(n: int, run: Run):
        async with slots:
            return await one(n, run)

    return await in_tasks(run, limited, order)


COMBINERS = [in_tasks, in_branches, in_a_loop, as_second_steps, two_at_a_time]


def fetching(combine, order, make=VALUES["string"], got=None):
    """Return a workflow whose step for the number n takes n seconds, and returns n."""
    numbers, token, got = {}, f"token-{next(TICKS)}", [] if got is None else got

    async def fetch(key, token) -> int:
        return await asyncio.sleep(numbers[id(key)], numbers[id(key)])

    async def one(n: int, run: Run) -> None:
        numbers[id(key := make(n))] = n
        got.append([n, await run.step(fetch, key, token)])

    async def archive(run: Run) -> list:
        await combine(run, one, order)
        await run.event("go")
        return sorted(got)

    return archive


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("combine", [in_tasks, in_branches, in_a_loop, as_second_steps])
@pytest.mark.parametrize("make", [VALUES["date"], "https://mirror-{}/".format], ids=["dates", "hosts"])
@virtually
async def test_finished_steps_get_their_own_results_in_another_order(world: World, combine, make) -> None:
    await run_for(4, world, fetching(combine, (0, 1, 2), make))
    await world.send("1", "go")
    assert await outcome(world, fetching(combine, (2, 0, 1), make)) == [[n, n] for n in range(3)]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("combine", [in_tasks, in_branches])
@pytest.mark.parametrize(("action", "status"), [("accept?", "succeed"), ("rollback?", "failed")])
@virtually
async def test_shifted_items_halt_until_an_operator_decides(world: World, combine, action, status) -> None:
    await run_for(4, world, fetching(combine, (0, 1, 2)))
    await world.send("1", "go")
    await run_for(5, world, shifted := fetching(combine, (1, 2, 3)))
    assert "have changed places" in await world.attention("1")
    await act(world, action)
    await run_for(5, world, shifted)
    assert await world.status("1") == status


@pytest.mark.slow
@pytest.mark.parametrize("combine", COMBINERS)
@pytest.mark.parametrize("make", [VALUES["string"], "https://mirror-{}/".format], ids=["keys", "hosts"])
@pytest.mark.parametrize("seconds", [0.5, 4.5, 8.5])
@pytest.mark.parametrize("order", [(4, 8, 12), (8, 4, 12), (12, 4, 8)], ids=str)
@virtually
async def test_no_workflow_ends_with_a_wrong_result_if_some_are_unfinished(
    world, combine, make, seconds, order
):
    await run_for(seconds, world, fetching(combine, sorted(order), make))
    await world.send("1", "go")
    await run_for(40, world, fetching(combine, order, make, got := []))
    if await world.status("1") == "succeed":
        assert sorted(got) == [[n, n] for n in sorted(order)]
    else:
        assert combine is not in_tasks and [*order] != sorted(order)
        assert re.search("have changed places|its replay waits", await world.attention("1"))


@pytest.mark.parametrize("combine", [in_tasks, in_branches, in_a_loop])
@pytest.mark.parametrize(
    "make",
    [lambda n: {"token": f"t{n}"}, lambda n: SecretStr(f"t{n}"), lambda _: iter(())],
    ids=["token", "secret", "client"],
)
@virtually
async def test_steps_that_differ_only_in_what_is_hidden_halt_the_first_run(
    world: World, combine, make
) -> None:
    async with running(world, fetching(combine, (1, 2), make)) as flow:
        with pytest.raises(NeedsAttention, match="differ only in `key`"):
            await flow.run("1")


@virtually
async def test_an_operator_can_let_such_a_workflow_go_on(world: World) -> None:
    async with running(world, fetching(in_a_loop, (1, 2), lambda _: iter(()))) as flow:
        await flow.start("1")
        await world.send("1", "go")
        await asyncio.sleep(5)
        await act(world, "accept?")
        await asyncio.sleep(5)
    assert await world.status("1") == "succeed"


SEATS = range(4)
seeded = pytest.mark.parametrize("seed", range(8))


class Bookings:
    """A ledger of seats, and a workflow that books them all at once."""

    def __init__(self, seed: int, combiners) -> None:
        self.random = Random(seed)
        self.booked: set[int] = set()
        self.cancelled: set[int] = set()
        self._combine = self.random.choice(combiners)
        self._make = VALUES[self.random.choice(["string", "path", "grid", "date"])]

    def shuffled(self):
        """Return the workflow, with the seats in a new order."""
        keys = {seat: self._make(seat) for seat in self.random.sample(SEATS, len(SEATS))}
        seats = {id(key): seat for seat, key in keys.items()}

        async def book(key) -> int:
            self.booked.add(seat := seats[id(key)])
            return await asyncio.sleep(seat + 0.5, seat)

        async def cancel(key) -> None:
            await asyncio.sleep(0.5)
            self.booked.discard(seats[id(key)])
            self.cancelled.add(seats[id(key)])

        async def one(key, run: Run) -> list[int]:
            return [seats[id(key)], await run.step(book, key, undo=cancel)]

        async def trip(run: Run) -> list:
            await run.step(asyncio.sleep, 0)
            results = await self._combine(run, one, keys.values())
            await run.event("go")
            return sorted(results)

        return trip


@pytest.mark.sampled(cases=1)
@seeded
@virtually
async def test_an_interrupted_rollback_leaves_nothing(world: World, seed: int) -> None:
    bookings = Bookings(seed, [in_tasks])
    await run_for(bookings.random.uniform(0.2, 5), world, bookings.shuffled())
    assert bookings.booked == {*SEATS}
    await world.cancel("1")
    await run_for(bookings.random.uniform(0.2, 2), world, bookings.shuffled())
    assert "rolled back" in await outcome(world, bookings.shuffled())
    assert not bookings.booked


@pytest.mark.sampled(cases=1)
@seeded
@virtually
async def test_results_follow_the_order_of_a_rerun(world: World, seed: int) -> None:
    bookings = Bookings(seed, [in_tasks, in_branches])
    await run_for(9, world, bookings.shuffled())
    async with running(world, bookings.shuffled()):
        await rerun(world, "01")
        await asyncio.sleep(9)
    await world.send("1", "go")
    assert await outcome(world, bookings.shuffled()) == [[seat, seat] for seat in SEATS]
    assert bookings.booked == bookings.cancelled == {*SEATS}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("combine", [in_tasks, in_branches, in_a_loop])
@virtually
async def test_an_accept_of_another_difference_swaps_no_results(world, combine):
    def version(order, price):
        async def echo(x):
            return x

        async def one(name, run):
            return [name, await run.step(echo, name)]

        async def archive(run: Run):
            found = await combine(run, one, order)
            await run.step(asyncio.sleep, 0, price)
            await run.event("go")
            await run.step(asyncio.sleep, 0, price)
            return sorted(found)

        return archive

    await run_for(2, world, version("ab", 2000))
    await world.send("1", "go")
    await run_for(5, world, version("ba", 3000))
    assert "would reach" in await world.attention("1")
    await act(world, "accept?")
    assert await outcome(world, version("ba", 3000)) == [["a", "a"], ["b", "b"]]
