"""The classical mistakes in workflows and sagas, and how a test finds them."""

import runpy
import shutil
import sqlite3
from collections.abc import Awaitable, Mapping
from datetime import datetime
from functools import partial
from pathlib import Path

import pytest

from quorumlog import (
    Refused,
    Rejected,
    Response,
    Run,
    Saga,
    SyncRun,
    SyncWorkflows,
    Workflows,
    answer_call,
    create_table,
    testing,
)
from tests.support import ROOT

flows = Workflows("shop")


class Shop:
    """The data of one run. The database is in memory, and exists as long as this connection."""

    def __init__(self) -> None:
        self.paid = 0
        self.database = connect()
        self.database.executescript("CREATE TABLE moved (apples INTEGER); INSERT INTO moved VALUES (0)")
        create_table(connect)


def connect() -> sqlite3.Connection:
    return sqlite3.connect("file:shop?mode=memory&cache=shared", uri=True)


shop = Shop()


def new_shop() -> None:
    global shop
    shop.database.close()
    shop = Shop()


def pay(count: int) -> None:
    shop.paid += 2 * count


def move(cursor: sqlite3.Cursor, count: int) -> None:
    cursor.execute("UPDATE moved SET apples = apples + ?", [count])


def move_back(cursor: sqlite3.Cursor, count: int) -> None:
    move(cursor, -count)


def moved() -> int:
    return shop.database.execute("SELECT apples FROM moved").fetchone()[0]


@pytest.mark.slow
def test_the_classical_mistakes() -> None:
    names = runpy.run_path(str(ROOT / "examples/workflow/test_mistakes.py"))
    tests = [function for name, function in names.items() if name.startswith("test_")]
    assert len(tests) == 3
    for test in tests:
        test()


@flows.workflow
async def pays_twice(run: Run, count: int) -> None:
    await run.step(pay, count)


def test_the_trace_is_the_shortest_one() -> None:
    def check(outcome: testing.Outcome) -> None:
        assert shop.paid == (0 if outcome.rolled_back else 6), f"{shop.paid} euros were paid"

    with pytest.raises(AssertionError, match="12 euros were paid") as error:
        testing.everywhere(pays_twice, 3, fresh=new_shop, check=check)
    trace = [line.strip() for line in str(error.value).splitlines()]
    assert trace[trace.index("The shortest failing trace:") + 1 :][:3] == [
        "pay begins",
        "pay is done <- the response is lost, so it is retried",
        "pay begins",
    ]


@flows.workflow
async def reads_the_clock(run: Run) -> None:
    await run.step(pay if datetime.now().hour < 12 else print, 1)


def test_the_clock_is_another_one_only_in_the_test() -> None:
    with pytest.raises(AssertionError, match=r"It reads datetime.now\(\) outside a step."):
        testing.everywhere(reads_the_clock, fresh=new_shop, check=lambda outcome: None)
    assert isinstance(datetime.now(), datetime)


@flows.workflow
async def order(run: Run, count: int) -> str:
    await run.transaction(connect, move, count, undo=move_back)
    await run.sleep(86_400)
    await run.transaction(connect, move, 1, undo=move_back)
    return f"{count} apples on {await run.now():%A}"


def check_order(outcome: testing.Outcome) -> None:
    assert moved() == (0 if outcome.rolled_back else 4)


@pytest.mark.slow
def test_a_right_workflow_passes() -> None:
    assert testing.everywhere(order, 3, fresh=new_shop, check=check_order) > 50


def move_some(cursor: sqlite3.Cursor, payload: dict[str, int]) -> None:
    if payload["apples"] > 5:
        raise Refused("too many")
    move(cursor, payload["apples"])


def move_some_back(cursor: sqlite3.Cursor, payload: dict[str, int]) -> None:
    move(cursor, -payload["apples"])


SERVICES = {
    "http://shop/move": partial(answer_call, connect, move_some),
    "http://shop/move_back": partial(answer_call, connect, move_some_back),
}


@pytest.mark.slow
def test_a_right_saga_passes_also_if_its_services_verify_signatures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORUMLOG_SIGNING_SECRET", f"whsec_{'A' * 32}")
    saga = Saga()
    for apples in (1, 3):
        saga.step("http://shop/move", compensate="http://shop/move_back", payload={"apples": apples})
    assert testing.everywhere(saga, fresh=new_shop, services=SERVICES, check=check_order) > 50


def test_a_participant_that_does_not_expect_an_action_after_its_compensation() -> None:
    """It may be idempotent. But a call can be delayed until after the saga has been rolled back."""
    taken = False

    def answer(query: Mapping[str, str], body: bytes) -> Response:
        nonlocal taken
        taken = query["op"] == "action"
        return Response(200, "")

    def check(outcome: testing.Outcome) -> None:
        assert taken is not bool(outcome.rolled_back)

    services = {"http://shop/take": answer, "http://shop/put_back": answer}
    saga = Saga().step("http://shop/take", compensate="http://shop/put_back")
    with pytest.raises(AssertionError, match="take finally arrives"):
        testing.everywhere(saga, services=services, check=check)


@flows.workflow
async def takes(run: Run) -> None:
    await run.post("http://shop/take")


def test_a_service_may_read_the_clock_also_when_a_call_comes_late() -> None:
    calls: list[datetime] = []

    def answer(query: Mapping[str, str], body: bytes) -> Response:
        calls.append(datetime.now())
        return Response(200, "")

    def check(outcome: testing.Outcome) -> None:
        assert not (outcome.rolled_back and calls)

    with pytest.raises(AssertionError, match="take finally arrives") as error:
        testing.everywhere(takes, fresh=calls.clear, check=check, services={"http://shop/take": answer})
    assert "outside a step" not in str(error.value)


@pytest.mark.slow
def test_a_saga_that_lacks_a_compensation() -> None:
    saga = Saga().step("http://shop/move", payload={"apples": 1})
    saga.step("http://shop/move", compensate="http://shop/move_back", payload={"apples": 3})
    with pytest.raises(AssertionError, match="move begins <- it refuses"):
        testing.everywhere(saga, fresh=new_shop, services=SERVICES, check=check_order)


@pytest.mark.slow
def test_a_saga_may_have_a_check() -> None:
    operations: set[str] = set()

    def answer(query: Mapping[str, str], body: bytes) -> Response:
        operations.add(query["op"])
        return Response(200, "")

    saga = Saga().check("http://shop/is_open")
    testing.everywhere(saga, services={"http://shop/is_open": answer}, check=lambda outcome: True)
    assert operations == {"action"}


def test_a_saga_that_passes_results_is_rejected() -> None:
    """Its participants would get the references instead of the results."""
    saga = Saga(passes_results=True).step("http://shop/move", compensate="http://shop/move_back")
    with pytest.raises(ValueError, match="uses `then` or `passes_results`"):
        testing.everywhere(saga, fresh=new_shop, services=SERVICES, check=check_order)


@pytest.mark.slow
def test_a_plain_function(tmp_path: Path) -> None:
    """The shop with Flask."""
    shop = runpy.run_path(shutil.copy(ROOT / "examples/workflow/web.py", tmp_path))
    left: set[int] = set()

    def check(outcome: testing.Outcome) -> None:
        [apples] = shop["connect"]().execute("SELECT kilos FROM apples").fetchone()
        assert apples == (7 if outcome.result else 10)
        left.add(apples)

    def fresh() -> None:
        (tmp_path / "web.db").unlink(missing_ok=True)
        shop["connect"]().execute("CREATE TABLE apples AS SELECT 10 AS kilos")

    assert testing.everywhere(shop["order"], 3, fresh=fresh, check=check) > 10
    assert left == {7, 10}


def test_a_workflow_that_fails_without_any_fault_says_why() -> None:
    saga = Saga().step("http://nowhere/")
    with pytest.raises(AssertionError, match="no handler for http://nowhere/: add it to `services`"):
        testing.everywhere(saga, check=lambda outcome: None)


@flows.workflow
async def waits_for_money(run: Run) -> int:
    try:
        return await run.event("paid", timeout_s=60)
    except TimeoutError:
        return 0


@pytest.mark.slow
def test_events_come_or_do_not() -> None:
    found = []
    for events in ({"paid": 3}, {}):
        testing.everywhere(waits_for_money, check=lambda outcome: found.append(outcome.result), events=events)
    assert set(found) == {3, 0}


@flows.workflow
async def waits_for_ever(run: Run) -> None:
    await run.event("paid")


def test_a_workflow_that_waits_forever_names_its_event() -> None:
    with pytest.raises(RuntimeError, match="all tasks are waiting") as error:
        testing.everywhere(waits_for_ever, check=lambda outcome: None)
    assert error.value.__notes__[0] == "It waits for the event paid, which is not in `events`."


plain_flows = SyncWorkflows("shop")


@plain_flows.workflow
def plain_move(run: SyncRun, count: int) -> int:
    run.transaction(connect, move, count, undo=move_back)
    return run.transaction(connect, lambda cursor: count)


@plain_flows.workflow
def plain_order(run: SyncRun, count: int) -> None:
    run.step(plain_move.run, f"{run.id}-move", count + 1)


@flows.workflow
async def order_with_another(run: Run, count: int) -> None:
    said = await run.step(order.run, f"{run.id}-order", count)
    assert said.startswith("3 apples on ")


@pytest.mark.slow
@pytest.mark.parametrize("what", [order_with_another, plain_order], ids=["async", "plain"])
def test_a_workflow_runs_another_one(what) -> None:
    def check(outcome: testing.Outcome) -> None:
        assert moved() in ({0, 4} if outcome.rolled_back else {4})

    assert testing.everywhere(what, 3, fresh=new_shop, check=check) > 20


def unless_ended(call, gid: str, *arguments: object) -> None:
    """As in a cluster, a workflow that has ended or is rolled back rejects the call."""
    try:
        call(gid, *arguments)
    except Rejected as error:
        if not str(error).startswith((f"transaction {gid}: 409: workflow", f"transaction {gid}: 409: it is")):
            raise


@plain_flows.workflow
def tells_another(run: SyncRun) -> None:
    gid = f"{run.id}-move"
    run.step(plain_move.start, gid, 4)
    run.step(unless_ended, plain_move.send, gid, "paid", 3)
    run.step(unless_ended, plain_move.cancel, gid)


@pytest.mark.slow
def test_a_plain_workflow_starts_another_one_and_tells_it_something() -> None:
    assert testing.everywhere(tells_another, fresh=new_shop, check=lambda outcome: None) > 20


@flows.workflow
async def pays_later(run: Run) -> None:
    await run.sleep(1)
    await run.step(pay, 1)


@flows.workflow
async def pays_side_by_side(run: Run) -> None:
    def work(run: Run) -> Awaitable[None]:
        return run.step(pays_later.run, "payment")

    await run.gather(work, work)


@pytest.mark.slow
def test_concurrent_steps_that_run_the_same_workflow_run_it_once() -> None:
    paid: list[int] = []
    testing.everywhere(pays_side_by_side, fresh=new_shop, check=lambda outcome: paid.append(shop.paid))
    assert paid[0] == 2  # without any fault
