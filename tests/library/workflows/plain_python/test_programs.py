"""Each program runs once, across a restart, and with a cancel after that restart."""

import asyncio

import pytest

from quorumlog import NeedsAttention, RolledBack
from tests.library.workflows.plain_python.programs import EFFECTS, HALTS, PROGRAMS
from tests.library.workflows.world import World, running, virtually
from tests.support.plain_run import PlainRun


async def as_a_workflow(world: World, program, way: str):
    """Return the result, "rolled back", or the error that has halted the workflow."""
    if way != "once":
        async with running(world, program) as flow:
            await flow.start("1")
            await asyncio.sleep(1)
    async with running(world, program) as flow:
        await flow.start("1")
        await (flow.cancel("1") if way == "cancel" else flow.send("1", "go"))
        try:
            return await flow.run("1")
        except RolledBack:
            return "rolled back"


async def plainly(program, way: str):
    EFFECTS.clear()
    outcome = await PlainRun(is_cancelled=way == "cancel").outcome(program)
    effects = [*EFFECTS]
    EFFECTS.clear()
    return outcome, effects


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("way", ["once", "restart", "cancel"])
@pytest.mark.parametrize(
    "program", [each for each in PROGRAMS if each not in HALTS], ids=lambda f: f.__name__
)
@virtually
async def test_a_workflow_ends_as_plain_python_does(world: World, program, way: str) -> None:
    expected = await plainly(program, way)
    assert (await as_a_workflow(world, program, way), EFFECTS) == expected


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("program", HALTS, ids=lambda program: program.__name__)
@virtually
async def test_or_else_it_halts_in_its_first_run(world: World, program) -> None:
    with pytest.raises((NeedsAttention, TypeError), match=HALTS[program]):
        await as_a_workflow(world, program, "once")
