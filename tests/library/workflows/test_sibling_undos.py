"""Siblings that begin together are all undone, in whatever order each worker starts them."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from quorumlog import Run
from tests.library.workflows.operators import rerun
from tests.library.workflows.siblings import VALUES, in_branches, in_named_tasks, in_tasks
from tests.library.workflows.world import World, outcome, run_for, running, virtually

SEATS = range(4)
seeded = pytest.mark.parametrize("seed", range(20))


class Bookings:
    """A ledger of seats, and a workflow that books them all at once."""

    def __init__(self, seed: int, combiners) -> None:
        self.random = Random(seed)
        self.booked: set[int] = set()
        self.cancelled: set[int] = set()
        self._combine = self.random.choice(combiners)
        self._make = VALUES[self.random.choice(["string", "path", "grid", "beside a time"])]

    def shuffled(self):
        """Return the workflow, with the seats in a new order."""
        keys = {seat: self._make(seat) for seat in self.random.sample(SEATS, len(SEATS))}
        seats = {id(key): seat for seat, key in keys.items()}
        is_named = self._combine is in_named_tasks

        async def book(key) -> int:
            self.booked.add(seat := seats[id(key)])
            return await asyncio.sleep(seat + 0.5, seat)

        async def cancel(key) -> None:
            await asyncio.sleep(0.5)
            self.booked.discard(seats[id(key)])
            self.cancelled.add(seats[id(key)])

        async def one(key, run: Run) -> list[int]:
            key = keys[key] if is_named else key
            return [seats[id(key)], await run.step(book, key, undo=cancel)]

        async def trip(run: Run) -> list:
            await run.step(asyncio.sleep, 0)
            results = await self._combine(run, one, keys if is_named else keys.values())
            await run.event("go")
            return sorted(results)

        return trip


@seeded
@virtually
async def test_an_interrupted_rollback_leaves_nothing(world: World, seed: int) -> None:
    bookings = Bookings(seed, [in_tasks, in_named_tasks])
    await run_for(bookings.random.uniform(0.2, 5), world, bookings.shuffled())
    assert bookings.booked == {*SEATS}
    await world.cancel("1")
    await run_for(bookings.random.uniform(0.2, 2), world, bookings.shuffled())
    assert "rolled back" in await outcome(world, bookings.shuffled())
    assert not bookings.booked


@seeded
@virtually
async def test_results_follow_the_order_of_a_rerun(world: World, seed: int) -> None:
    bookings = Bookings(seed, [in_tasks, in_named_tasks, in_branches])
    await run_for(9, world, bookings.shuffled())
    async with running(world, bookings.shuffled()):
        await rerun(world, "01")
        await asyncio.sleep(9)
    await world.send("1", "go")
    assert await outcome(world, bookings.shuffled()) == [[seat, seat] for seat in SEATS]
    assert bookings.booked == bookings.cancelled == {*SEATS}
