"""Which objects a compensation gets: shared state itself, and the workflow's data as its step left it."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from quorumlog import Refused, Run
from tests.library.workflows.world import outcome, virtually, with_a_fault_anywhere


@dataclass
class Seats:
    taken: set[str] = field(default_factory=set)


APP = SimpleNamespace(halls={})


@with_a_fault_anywhere
async def test_it_changes_shared_state_and_gets_the_batch_that_was_cleared(world, diary) -> None:
    APP.halls["main"] = Seats()

    def take(request: dict) -> None:
        request["seats"].taken.update(request["batch"])

    def free(request: dict) -> None:
        request["seats"].taken.difference_update(request["batch"])

    async def book(run: Run) -> None:
        batch = []
        for seat in ("7A", "7B"):
            batch.append(seat)
            await run.step(take, {"seats": APP.halls["main"], "batch": batch}, undo=free)
            batch.clear()
        await run.step(lambda: APP.halls["main"].taken.add("of another customer"))
        raise Refused("no")

    await outcome(world, book)
    assert APP.halls["main"].taken == {"of another customer"}


@pytest.mark.parametrize(
    ("value", "step", "expected"),
    [
        ({}, lambda order: order.update(id=7), {"id": 7}),
        ([1, 2], lambda batch: batch.pop(), [1, 2]),
        (Counter("aa"), len, Counter("aa")),
        ({1}, len, {1}),
        (bytearray(b"a"), len, b"a"),
    ],
)
@virtually
async def test_it_gets_what_its_step_has_added_and_what_that_has_consumed(
    world, value, step, expected
) -> None:
    got = []

    async def order(run: Run) -> None:
        own = value.copy()
        await run.step(lambda each: step(each[0]), (own,), undo=got.append)
        own.clear()
        raise Refused("no")

    await outcome(world, order)
    assert got == [(expected,)]
