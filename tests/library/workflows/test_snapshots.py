"""Which objects a compensation gets: shared state itself, and the workflow's data as its step got it."""

from collections import Counter, deque
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

from quorumlog import Refused, Run
from tests.library.workflows.world import outcome, virtually, with_a_fault_anywhere


@dataclass
class Seats:
    taken: set[str] = field(default_factory=set)


HALL = Seats()


@pytest.mark.slow
@with_a_fault_anywhere
async def test_it_changes_shared_state_and_gets_the_batch_that_was_cleared(world, diary) -> None:
    HALL.taken.clear()

    def take(request: dict) -> None:
        request["seats"].taken.update(request["batch"])

    def free(request: dict) -> None:
        request["seats"].taken.difference_update(request["batch"])

    async def book(run: Run) -> None:
        batch = []
        for seat in ("7A", "7B"):
            batch.append(seat)
            await run.step(take, {"seats": HALL, "batch": batch}, undo=free)
            batch.clear()
        await run.step(lambda: HALL.taken.add("of another customer"))
        raise Refused("no")

    await outcome(world, book)
    assert HALL.taken == {"of another customer"}


@pytest.mark.slow
@pytest.mark.parametrize("value", [{"id": 7}, [1, 2], Counter("aa"), {1}, deque([1]), bytearray(b"a")])
@virtually
async def test_it_gets_a_container_as_its_step_got_it(world, value) -> None:
    got = []

    async def order(run: Run) -> None:
        own = value.copy()
        await run.step(len, (own,), undo=got.append)
        own.clear()
        raise Refused("no")

    await outcome(world, order)
    assert got == [(value,)]
    assert type(got[0][0]) is type(value)


@dataclass(slots=True)
class Line:
    kilos: int


class Order(BaseModel):
    lines: list[Line]
    note: str = ""


@virtually
async def test_it_gets_a_model_as_its_step_got_it(world) -> None:
    got = []

    async def order(run: Run) -> None:
        own = Order(lines=[Line(1), Line(2)])
        await run.step(repr, own, undo=got.append)
        own.note, own.lines[1].kilos = "later", 3
        raise Refused("no")

    await outcome(world, order)
    assert got[0].model_dump(exclude_unset=True) == {"lines": [{"kilos": 1}, {"kilos": 2}]}
