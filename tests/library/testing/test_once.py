"""`run_once`: its result, a `start` that goes on talking to the workflow, and tests with an event loop."""

import asyncio
import runpy
import shutil
import sys
import time
from dataclasses import dataclass
from datetime import date

import pytest

from quorumlog import (
    Refused,
    Rejected,
    Response,
    RolledBack,
    Run,
    Saga,
    SyncWorkflowClient,
    WorkflowClient,
    WorkflowNotFound,
    Workflows,
    outbox,
)
from quorumlog.testing import across_deploy, everywhere, run_once
from tests.support import ROOT

DAY_S = 86_400
flows = Workflows("shop")


@dataclass
class Parcel:
    day: date


@flows.workflow
async def order(run: Run) -> Parcel:
    await run.set_progress("waiting")
    try:
        return Parcel(await run.receive("day", timeout_s=3 * DAY_S, returns=date))
    except TimeoutError:
        raise Refused("too late") from None


PARCEL = Parcel(date(2030, 1, 2))


def test_the_result_has_its_type_and_a_rollback_is_raised() -> None:
    assert run_once(order, messages={"day": [PARCEL.day]}) == PARCEL
    with pytest.raises(RolledBack) as raised:
        run_once(order)
    assert (raised.value.reason, raised.value.may_be_committed) == ("too late", False)


def test_another_event_loop_may_start_a_workflow_but_not_wait_for_it() -> None:
    messages = {"day": [PARCEL.day]}
    assert run_once(order, start=lambda: asyncio.run(order.start("order-1")), messages=messages) == PARCEL
    with pytest.raises(RuntimeError, match="order-1 cannot run while another event loop waits"):
        run_once(order, start=lambda: asyncio.run(asyncio.wait_for(order.run("order-1"), 20)))


def test_a_bug_is_raised_or_is_the_cause() -> None:
    def divide() -> float:
        return 1 / 0

    async def halts(run: Run) -> None:
        divide()

    async def retries(run: Run) -> None:
        await run.step(divide)

    with pytest.raises(ZeroDivisionError):
        run_once(Workflows("shop").workflow(halts))
    with pytest.raises(AssertionError, match="failures in a row") as raised:
        run_once(Workflows("shop").workflow(retries))
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


def test_a_saga() -> None:
    saga = Saga().step("http://a/pay", compensate="http://a/undo")
    services = dict.fromkeys(["http://a/pay", "http://a/undo"], lambda query, body: Response(200, "{}"))
    assert run_once(saga, services=services) is None
    with pytest.raises(RolledBack):
        run_once(saga, services=services | {"http://a/pay": lambda query, body: Response(409, "{}")})


async def customer(days: int = 2) -> None:
    await order.start("order-1")
    await asyncio.sleep(days * DAY_S)
    await order.send_message("order-1", "day", PARCEL.day)
    assert await order.result("order-1") == PARCEL


def blocking_customer() -> None:
    client = SyncWorkflowClient("shop")
    client.start(order, "order-1")
    time.sleep(2 * DAY_S)
    assert (client.status("order-1"), client.progress("order-1")) == ("running", "waiting")
    client.send_message("order-1", "day", PARCEL.day)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("start", [customer, blocking_customer])
def test_start_sends_a_message_days_later_also_across_crashes(start) -> None:
    assert run_once(order, start=start) == PARCEL
    if start is customer:  # progress may be lost in a crash
        assert everywhere(order, start=start, check=lambda outcome: not outcome.rolled_back) > 5


@pytest.mark.slow
def test_start_outlives_a_deploy_and_a_cancel() -> None:
    new = Workflows("shop").workflow(order.function)
    across_deploy(order, new, start=customer, check=lambda outcome: not outcome.rolled_back)
    everywhere(order, start=customer, cancels=True, check=lambda outcome: True)


def test_what_start_raises_fails_the_test() -> None:
    with pytest.raises(Rejected, match="no more messages"):
        run_once(order, start=lambda: customer(days=4))
    with pytest.raises(WorkflowNotFound):
        run_once(start=lambda: WorkflowClient("shop").send("order-7", "paid"))


def test_a_blocking_start_that_waits_does_not_hide_a_halt() -> None:
    async def halts(run: Run) -> None:
        raise KeyError("bug")

    workflow = Workflows("shop").workflow(halts)
    with pytest.raises(KeyError, match="bug"):
        run_once(workflow, start=lambda: SyncWorkflowClient("shop").run(workflow, "order-1"))


def test_the_relay_delivers_while_start_sleeps(connect) -> None:
    client = SyncWorkflowClient("shop")

    def start() -> None:
        time.sleep(1)
        with connect() as connection:
            client.start_in_transaction(connection, order, "order-1")
        time.sleep(1)
        client.cancel("order-1", "changed my mind")

    outbox.create_table(connect)
    with pytest.raises(RolledBack, match="changed my mind"):
        run_once(order, start=start, outbox=connect)


async def test_a_test_with_an_event_loop_gets_it_back_as_it_was() -> None:
    loop, ticks, loops = asyncio.get_running_loop(), [], []

    async def tick() -> None:
        while True:
            ticks.append(await asyncio.sleep(0.01))

    async def start() -> None:
        loops.append(asyncio.get_running_loop())
        await customer()

    ticking, before = asyncio.create_task(tick()), (type(loop), {*vars(loop)})
    async with asyncio.timeout(600):  # two virtual days pass
        assert run_once(order, start=start) == PARCEL
        with pytest.raises(RolledBack):
            run_once(order)
        everywhere(order, start=start, check=lambda outcome: not outcome.rolled_back)
        assert ({*loops}, (type(loop), {*vars(loop)})) == ({loop}, before)
        ticks.clear()
        while not ticks:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert ticking.cancel()


def test_a_borrowed_loop_leaves_no_hooks_behind() -> None:
    async def borrow() -> None:
        run_once(order, messages={"day": [PARCEL.day]})

    before = sys.get_asyncgen_hooks()
    asyncio.run(borrow())
    assert sys.get_asyncgen_hooks() == before


@pytest.mark.slow
def test_the_tests_of_the_example(tmp_path, monkeypatch) -> None:
    monkeypatch.syspath_prepend(shutil.copytree(ROOT / "examples/orders", tmp_path / "orders"))
    try:
        names = runpy.run_path(str(tmp_path / "orders/test_shop.py"))
        names["test_an_order_is_paid_and_consumed"]()
        names["test_an_order_is_refused_and_undone"]()
    finally:
        del sys.modules["shop"], sys.modules["account"]
