"""A workflow stays in memory if a suspension might change its result."""

from __future__ import annotations

import asyncio
import io
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
from pydantic import BaseModel

from quorumlog import Refused, Run
from quorumlog.workflows import suspension
from tests.library.workflows.world import SUSPEND_AFTER_S, outcome, running, until, virtually

pytestmark = pytest.mark.usefixtures("early_suspension")
LONG_S = 3 * SUSPEND_AFTER_S
APP = SimpleNamespace(log=io.StringIO())


@dataclass(slots=True)
class Order:
    euros: int = 100

    def discount(self) -> None:
        self.euros -= 30


class Model(BaseModel):
    euros: int = 100


class Plain:
    euros = 100


def discount(order) -> None:
    order.euros -= 30


STEPS = {
    "argument": lambda order: (discount, order),
    "nested": lambda order: (lambda found: discount(found["orders"][0]), {"orders": [order]}),
    "closure": lambda order: (lambda: discount(order),),
    "default": lambda order: (lambda order=order: discount(order),),
    "partial": lambda order: (partial(discount, order=order),),
    "method": lambda order: (Order.discount.__get__(order),),
}


@pytest.mark.parametrize(
    ("how", "kind"), [*((how, Order) for how in STEPS), ("argument", Model), ("method", Plain)]
)
@virtually
async def test_what_a_step_has_changed_survives_a_long_wait(world, how, kind) -> None:
    async def bill(run: Run) -> int:
        order = kind()
        await run.step(*STEPS[how](order))
        await run.sleep(LONG_S)
        return order.euros

    assert await outcome(world, bill) == 70


@virtually
async def test_a_variable_that_a_blocking_step_has_set_survives(world) -> None:
    def bill(run) -> int:
        euros = 100

        def reduce() -> None:
            nonlocal euros
            euros = 70

        run.step(reduce)
        run.sleep(LONG_S)
        return euros

    assert await outcome(world, bill) == 70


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
    except (ValueError, asyncio.CancelledError):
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
    except (Refused, TimeoutError):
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
        await run.step(discount, Order())
        await in_finally(run)

    async with running(world, bill, suspend=True) as flow:
        await flow.run("1")
    assert "suspend" in world.events


@virtually
async def test_a_worker_at_its_limit_suspends_the_oldest_and_logs_that(world, monkeypatch, caplog) -> None:
    monkeypatch.setattr(suspension, "WAITING_MAX", 2)

    def order(run) -> None:
        with ExitStack():
            run.receive("approval")

    async with running(world, order) as flow:
        for gid in "abc":
            await flow.start(gid)
        await until(lambda: [*flow.process.flows.worker.executions] == ["b", "c"])
    assert "workflow a is suspended although the exit of a `with` block in" in caplog.text
