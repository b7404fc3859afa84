"""The halts about a value or an error name a line of the service, and their advice works."""

import asyncio
import inspect
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import BaseModel, FilePath, FutureDatetime, field_validator

from quorumlog import Retry, Run, StepFailed
from quorumlog.values import InvalidValue, from_stored
from tests.library.workflows.diary import Diary
from tests.library.workflows.operators import act
from tests.library.workflows.plain_python.libraries import core_row, response
from tests.library.workflows.world import World, outcome, run_for, running, virtually


def line_in(attention: str) -> str:
    """Return the line of this file that a halt names."""
    file, number = re.search(r"\((\S+), line (\d+)\)", attention).groups()
    assert Path(file).name == Path(__file__).name
    return inspect.getsource(inspect.getmodule(line_in)).splitlines()[int(number) - 1].strip()


@pytest.mark.parametrize("reader", ["function", "task", "thread", "step"])
@virtually
async def test_a_lost_attribute(world: World, diary: Diary, reader: str) -> None:
    def status_of(failure: StepFailed) -> int:
        return failure.__cause__.response.status_code

    async def in_a_task(failure: StepFailed) -> None:
        status_of(failure)

    def find_guest() -> str:
        found = response(404)
        return "guest" if is_fixed and found.status_code == 404 else found.raise_for_status().text

    step = {"undo": lambda: diary.write("forget"), "retry": Retry(attempts=1)}

    async def trip(run: Run) -> str:
        await run.step(diary.write, "book", undo=diary.strike)
        try:
            return await run.step(find_guest, **step)
        except handled as failure:
            if reader == "task":
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(in_a_task(failure))
            return await run.step(status_of, failure) if reader == "step" else status_of(failure)

    def blocking_trip(run) -> str:
        run.step(diary.write, "book", undo=diary.strike)
        try:
            return run.step(find_guest, **step)
        except handled as failure:
            return status_of(failure)

    is_fixed, handled = False, StepFailed
    function = blocking_trip if reader == "thread" else trip
    await run_for(1, world, function)
    attention = await world.attention("1")
    assert line_in(attention) == "return failure.__cause__.response.status_code"
    assert "stop the old workers, run `quorumlog tx rerun 1 --from 02 --reason TEXT`" in attention
    await act(world, "rerun?step=02")
    is_fixed, handled = True, ()
    assert (await outcome(world, function), diary.lines) == ("guest", ["book", "forget"])


@virtually
async def test_a_result_that_cannot_be_stored(world: World) -> None:
    def load_room():
        return core_row()._asdict() if is_fixed else core_row()

    async def trip(run: Run) -> int:
        return (await run.step(load_room))["number"]

    is_fixed = False
    await run_for(1, world, trip)
    attention = await world.attention("1")
    assert line_in(attention) == "def load_room():" and "tx retry 1" in attention
    is_fixed = True
    await act(world, "retry?")
    assert await outcome(world, trip) == 7


CLOSED: set[str] = set()


class Visit(BaseModel):
    museum: str

    @field_validator("museum")
    @classmethod
    def is_open(cls, museum: str) -> str:
        if museum in CLOSED:
            raise ValueError("it is closed")
        return museum


@pytest.mark.parametrize("is_argument", [True, False])
@virtually
async def test_a_value_that_its_validator_now_rejects(world: World, is_argument: bool) -> None:
    def plan() -> Visit:
        return Visit(museum="Fram")

    async def trip(run: Run, visit: Visit | None) -> str:
        visit = visit or await run.step(plan)
        await run.sleep(5)
        return visit.museum

    CLOSED.clear()
    await run_for(1, world, trip, argument := plan() if is_argument else None)
    CLOSED.add("Fram")
    async with running(world, trip):
        await asyncio.sleep(10)
    attention = await world.attention("1")
    assert "The validator Visit.is_open runs in every replay" in attention
    assert line_in(attention).startswith("async def trip" if is_argument else "def plan")
    CLOSED.clear()
    assert await outcome(world, trip, argument) == "Fram"


def test_pydantics_own_validators_are_named() -> None:
    yesterday = (datetime.now(UTC) - timedelta(days=1)).isoformat()
    for annotation, name in ((FutureDatetime, "FutureDatetime"), (FilePath, "FilePath"), (Visit, "")):
        with pytest.raises(InvalidValue) as raised:
            from_stored(f'"{yesterday}"', annotation)
        assert raised.value.validator == name
