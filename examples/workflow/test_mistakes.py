"""Three common mistakes in workflows, and how a test finds them: `pytest test_mistakes.py`."""

import time

import pytest

from quorumlog import Run, Workflows
from quorumlog.testing import Outcome, everywhere

flows = Workflows("mistakes")
shop = {"apples": 10, "euros": 0}


def fresh() -> None:
    shop.update(apples=10, euros=0)


def take(kilos: int) -> None:
    shop["apples"] -= kilos


def put_back(kilos: int) -> None:
    shop["apples"] += kilos


def pay(euros: int) -> None:
    shop["euros"] += euros


@flows.workflow
async def pays_twice(run: Run) -> None:
    await run.step(pay, 6)  # a step runs at least once; `run.transaction` takes effect exactly once


def test_a_step_that_is_not_idempotent() -> None:
    def check(outcome: Outcome) -> None:
        assert shop["euros"] <= 6, f"{shop['euros']} euros were paid"

    with pytest.raises(AssertionError, match="12 euros were paid"):
        everywhere(pays_twice, fresh=fresh, check=check)


@flows.workflow
async def gives_back_too_much(run: Run) -> None:
    await run.step(take, 3, undo=put_back)  # after a crash, `put_back` may run although `take` did not


def test_a_compensation_that_assumes_its_step_ran() -> None:
    def check(outcome: Outcome) -> None:
        assert shop["apples"] <= 10, f"there are {shop['apples']} of 10 apples"

    with pytest.raises(AssertionError, match="there are 13 of 10 apples"):
        everywhere(gives_back_too_much, fresh=fresh, check=check)


@flows.workflow
async def is_nondeterministic(run: Run) -> None:
    if time.time() % 2 < 1:  # differs on replay, unlike `await run.now()`
        await run.step(take, 1)
    else:
        await run.step(pay, 2)


def test_a_clock_that_is_read_outside_a_step() -> None:
    with pytest.raises(AssertionError, match=r"It reads time.time\(\) outside a step"):
        everywhere(is_nondeterministic, fresh=fresh, check=lambda outcome: None)
