"""A step that changes an object of its workflow halts it, and a rollback gets every result or waits."""

import asyncio
from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, partial
from importlib import import_module
from types import SimpleNamespace

import pytest
from pydantic import BaseModel
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from quorumlog import NeedsAttention, Refused, RolledBack, Run, Workflows, testing
from quorumlog.values import InvalidValue, from_stored
from quorumlog.workflows.introspection.shared_state import SharedObjects, is_library
from quorumlog.workflows.introspection.snapshots import Snapshot
from tests.library.workflows.operators import act, rerun
from tests.library.workflows.world import outcome, running, virtually

CHANGED = "has changed .* of the workflow.*return the new value"


@dataclass(slots=True)
class Order:
    euros: int = 100


class Model(BaseModel):
    euros: int = 100


class Plain:
    euros = 100

    @cached_property
    def cents(self) -> int:
        return 100 * self.euros


class Base(DeclarativeBase): ...


class Row(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    euros: Mapped[int]


APP = SimpleNamespace(shop=Plain(), queue=[])
TENANT: ContextVar[Plain] = ContextVar("tenant")


def discount(order) -> None:
    order.euros = 70


def book(trip: dict) -> int:
    trip["booking"] = 7
    return 7


async def halts(world, function, *arguments, match: str = CHANGED) -> None:
    with pytest.raises(NeedsAttention, match=match):
        await outcome(world, function, *arguments)


STEPS = {
    "argument": lambda order: (discount, order),
    "nested": lambda order: (lambda found: discount(found["orders"][0]), {"orders": deque([order])}),
    "closure": lambda order: (lambda: discount(order),),
    "default": lambda order: (lambda order=order: discount(order),),
    "partial": lambda order: (partial(discount, order=order),),
    "method": lambda order: (discount.__get__(order),),
    "large": lambda order: (lambda orders: discount(orders[-1]), [*(Order() for _ in range(2_000)), order]),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "kind"),
    [*((how, Order) for how in STEPS), *(("method", kind) for kind in (Model, Plain, SimpleNamespace, Row))],
)
@virtually
async def test_the_first_run_halts(world, how, kind) -> None:
    async def bill(run: Run) -> None:
        await run.step(*STEPS[how](kind()))

    await halts(world, bill)


@pytest.mark.slow
@virtually
async def test_a_blocking_step_must_not_set_a_variable(world) -> None:
    def bill(run) -> None:
        euros = 100

        def reduce() -> None:
            nonlocal euros
            euros = 70

        run.step(reduce)

    await halts(world, bill, match="has changed a variable")


@virtually
async def test_an_argument_stays_the_workflows_own_in_shared_state(world) -> None:
    saved = []

    async def travel(run: Run, trip: dict) -> None:
        await run.step(lambda: saved.append(trip) or book(trip))

    await halts(world, travel, {})


@pytest.mark.slow
def test_the_test_tools_report_it() -> None:
    async def travel(run: Run) -> None:
        await run.step(book, {})

    with pytest.raises(NeedsAttention, match=CHANGED):
        testing.everywhere(Workflows("shop").workflow(travel), check=lambda end: True)


@pytest.mark.slow
@virtually
async def test_shared_state_and_caches_may_change(world) -> None:
    APP.queue.append(Order())
    TENANT.set(Plain())

    async def bill(run: Run) -> None:
        await run.step(discount, APP.shop)
        await run.step(discount, TENANT.get(), name="tenant")
        await run.step(lambda queue: discount(queue.pop()), APP.queue)
        await run.step(lambda order: order.cents, Plain())

    await outcome(world, bill)


def test_large_shared_state_is_not_recorded(monkeypatch) -> None:
    monkeypatch.setattr(APP, "queue", [{} for _ in range(2_000)])
    snapshot = Snapshot([APP.queue], SharedObjects(discount, discount))
    APP.queue.clear()
    assert not snapshot.changed()


@pytest.mark.parametrize("is_assigned", [False, True])
def test_an_orm_may_load_and_expire_attributes(is_assigned) -> None:
    Base.metadata.create_all(engine := create_engine("sqlite://"))
    with Session(engine) as session:
        session.add(row := Row(id=1, euros=100))
        session.commit()
        for use in (lambda: discount(row) if is_assigned else row.euros, session.commit):
            snapshot = Snapshot([row], SharedObjects(discount, discount), is_deep=True)
            use()
            assert bool(snapshot.changed()) == (is_assigned and use != session.commit)
    engine.dispose()


# --- concurrent branches ------------------------------------------------------------------------------------


async def slowly(prices: dict, seconds: float, changes: bool = False) -> float:
    await asyncio.sleep(seconds)
    if changes:
        prices["changed"] = True
    return seconds


async def ask(prices: dict, seconds: float, changes: bool, run: Run) -> None:
    prices[seconds] = await run.step(slowly, prices, seconds, changes)
    await asyncio.sleep(0.3)
    prices[-seconds] = 0


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("uses_tasks", [False, True])
@virtually
async def test_a_step_is_blamed_only_for_its_own_changes(world, is_changed, uses_tasks) -> None:
    async def compare(run: Run) -> None:
        prices = {}
        branches = [partial(ask, prices, 1, False), partial(ask, prices, 2, False)]
        branches.append(lambda run: run.step(slowly, {} if is_changed else prices, 4, is_changed))
        branches.append(lambda run: run.sleep(3))
        await (asyncio.gather(*(each(run) for each in branches)) if uses_tasks else run.gather(*branches))

    await (halts if is_changed else outcome)(world, compare)


# --- afterwards ---------------------------------------------------------------------------------------------


def travel_with(diary, undo=None):
    async def travel(run: Run) -> dict:
        trip = {}
        await run.step(lambda trip: [diary.write("book"), book(trip)][1], trip, undo=undo, name="book")
        return trip

    return travel


@pytest.mark.slow
@virtually
async def test_each_replay_halts_until_an_operator_accepts(world, diary) -> None:
    await halts(world, travel_with(diary))
    with pytest.raises(InvalidValue):  # so a worker that does not know the mark halts too
        from_stored(world.journal("1", "done")[0]["data"], int)
    await world.coordinator.retry("1", "ada")
    await halts(world, travel_with(diary))
    await act(world, "accept?")
    assert await outcome(world, travel_with(diary)) == {}
    assert diary.lines == ["book"]


@pytest.mark.slow
@virtually
async def test_corrected_code_runs_the_step_again_after_a_rerun(world, diary) -> None:
    async def corrected(run: Run) -> int:
        return await run.step(lambda trip: 8, {}, name="book")

    corrected.__name__ = "travel"
    await halts(world, travel_with(diary))
    async with running(world, corrected) as flow:
        await rerun(world, "01")
        assert await flow.result("1") == 8


@pytest.mark.slow
@virtually
async def test_a_rollback_gets_the_results_of_all_steps_that_ran(world) -> None:
    undone = []

    def undo(trip: dict, *_, result) -> None:
        undone.append((trip, result))

    async def travel(run: Run) -> None:
        await asyncio.gather(run.step(book, {"to": "Rome"}, undo=undo), run.step(slowly, {}, 1, undo=undo))

    await halts(world, travel)
    await world.cancel("1")
    async with running(world, travel) as flow:
        with pytest.raises(RolledBack) as raised:
            await flow.result("1")
    assert undone == [({}, 1), ({"to": "Rome"}, 7)]
    assert raised.value.may_be_committed


@pytest.mark.slow
@virtually
async def test_an_undo_that_gets_no_result_waits_for_an_operator(world, diary) -> None:
    travel = travel_with(diary, lambda trip: diary.write("undo"))
    await halts(world, travel)
    await world.cancel("1")
    await halts(world, travel, match="neither the change nor a result")
    await act(world, "accept?")
    assert await outcome(world, travel) == "rolled back: cancelled"
    assert diary.lines == ["book", "undo"]


@pytest.mark.slow
@pytest.mark.parametrize("error", [ConnectionError, Refused])
@virtually
async def test_an_attempt_that_changes_and_fails_has_no_outcome(world, error) -> None:
    def send(batch: list) -> None:
        raise error(batch.pop())

    async def mail(run: Run) -> None:
        await run.step(send, ["a", "b"])

    await halts(world, mail, match=CHANGED + ".*tx retry")
    assert world.steps("1") == []


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("value", [object(), "x" * 400_001], ids=["no JSON", "too large"])
@virtually
async def test_an_undo_is_not_called_without_a_result_that_was_lost(world, diary, value) -> None:
    async def travel(run: Run) -> None:
        await run.step(diary.write, "a", undo=diary.strike)
        await run.step(lambda: value, undo=lambda *, result: diary.write("undo"))

    await halts(world, travel, match="Step 02 was executed")
    await world.cancel("1")
    await halts(world, travel, match="tx done 1 02/compensate")
    await act(world, "done?step=02/compensate")
    assert await outcome(world, travel) == "rolled back: cancelled"
    assert "undo" not in diary.lines


def test_a_library_counts_as_one_wherever_it_is_installed(tmp_path, monkeypatch) -> None:
    """As with `pip install --target .`, which puts libraries beside the application."""
    for name in ("vendored_sdk", "own_models"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").touch()
    (tmp_path / "vendored_sdk-1.0.dist-info").mkdir()
    (tmp_path / "vendored_sdk-1.0.dist-info/RECORD").write_text("vendored_sdk/__init__.py,,\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert [is_library(import_module(name).__name__, ()) for name in ("vendored_sdk", "own_models")] == [
        True,
        False,
    ]
