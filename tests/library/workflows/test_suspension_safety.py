"""A workflow stays in memory if a suspension might change its result."""

import asyncio
import io
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from pydantic import BaseModel

from quorumlog import Refused, Run
from quorumlog.workflows.worker import suspension
from tests.library.workflows.world import SUSPEND_AFTER_S, outcome, running, virtually

pytestmark = pytest.mark.usefixtures("early_suspension")
LONG_S = 3 * SUSPEND_AFTER_S
APP = SimpleNamespace(log=io.StringIO())


@dataclass(slots=True)
class Order:
    euros: int = 100


class Model(BaseModel):
    euros: int = 100


@pytest.mark.slow
@virtually
async def test_it_stays_if_a_step_got_an_object_that_cannot_be_compared(world) -> None:
    async def bill(run: Run) -> str:
        text = io.StringIO()
        await run.step(text.write, "billed")
        await run.sleep(LONG_S)
        return text.getvalue()

    assert await outcome(world, bill) == "billed"


@virtually
async def test_steps_that_read_data_or_use_shared_clients_do_not_keep_it(world) -> None:
    async def bill(run: Run) -> None:
        order = {"lines": [Order(), Model()]}
        await run.step(lambda: len(order) + len(run.id))
        await run.step(APP.log.write, "billed")
        order.clear()
        await run.sleep(LONG_S)

    await outcome(world, bill)
    assert "suspend" in world.events


async def in_finally(run: Run) -> None:
    try:
        await run.sleep(LONG_S)
    finally:
        APP.log.flush()


async def in_except(run: Run) -> None:
    try:
        await run.sleep(LONG_S)
    except ValueError, asyncio.CancelledError:
        APP.log.flush()
        raise


async def around_a_task(run: Run) -> None:
    await asyncio.gather(in_finally(run))


def in_with(run) -> None:
    with ExitStack():
        run.sleep(LONG_S)


def in_a_branch(run) -> None:
    run.gather(in_with)


async def in_quiet_blocks(run: Run) -> None:
    with ExitStack():
        await run.now()
    try:
        async with asyncio.TaskGroup(), aclosing(run.as_finished(lambda run: run.sleep(LONG_S))) as race:
            await anext(race)
    except Refused, TimeoutError:
        APP.log.flush()


def in_suppress(run) -> None:
    with suppress(TimeoutError):
        run.receive("never", timeout_s=LONG_S)


@pytest.mark.parametrize("function", [in_finally, in_except, around_a_task, in_with, in_a_branch])
@virtually
async def test_it_stays_while_cleanup_code_would_run_early(world, function) -> None:
    await outcome(world, function)
    assert "suspend" not in world.events


@pytest.mark.parametrize("function", [in_quiet_blocks, in_suppress])
@virtually
async def test_blocks_that_ignore_a_cancellation_do_not_keep_it(world, function) -> None:
    await outcome(world, function)
    assert "suspend" in world.events


@virtually
async def test_a_function_whose_source_is_missing_stays_if_it_has_handlers(world, monkeypatch) -> None:
    code = in_suppress.__code__.replace(co_filename="<string>", co_name="compiled")
    monkeypatch.setattr(in_suppress, "__code__", code)
    await outcome(world, in_suppress)
    assert "suspend" not in world.events


@virtually
async def test_an_explicit_option_overrides_all_doubts(world) -> None:
    async def bill(run: Run) -> None:
        await run.step(io.StringIO().write, "billed")
        await in_finally(run)

    async with running(world, bill, suspend=True) as flow:
        await flow.run("1")
    assert "suspend" in world.events


@pytest.mark.parametrize("waiting_max", [0, 2, 200])
@virtually
async def test_it_stays_however_many_others_wait(world, monkeypatch, waiting_max) -> None:
    monkeypatch.setattr(suspension, "WAITING_MAX", waiting_max)
    async with running(world, in_finally) as flow:
        await asyncio.gather(*map(flow.run, "abcde"))
    assert "suspend" not in world.events
