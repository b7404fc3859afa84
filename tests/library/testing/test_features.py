"""Step options, messages, progress, locks, suspension, endless workflows and clients under `everywhere`."""

import asyncio
import time
from collections.abc import Callable, Mapping
from itertools import groupby

import pytest

from quorumlog import (
    NeedsAttention,
    Response,
    Retry,
    Run,
    StepFailed,
    SyncRun,
    SyncWorkflowClient,
    SyncWorkflows,
    WorkflowClient,
    Workflows,
)
from quorumlog.testing import Outcome, across_deploy, everywhere, process, run_once

flows, plain_flows = Workflows("shop"), SyncWorkflows("shop")
effects: list[str] = []
DAY_S = 86_400
TWICE = Retry(attempts=2)


def both(workflow, plain):
    return pytest.mark.parametrize("workflow", [workflow, pytest.param(plain, marks=pytest.mark.slow)])


def outcomes_of(workflow, *arguments, **options) -> list[Outcome]:
    """Return the outcome of each run. The first has no faults."""
    found: list[Outcome] = []
    everywhere(workflow, *arguments, fresh=effects.clear, check=found.append, **options)
    return found


def note(text: str) -> None:
    effects.append(text)


def charge() -> None:
    note("charge")


def refund() -> None:
    note("refund")


def is_settled(outcome: Outcome) -> bool:
    return not outcome.rolled_back or effects[-1:] != ["charge"]


# --- timeouts and limited attempts --------------------------------------------------------------------------


async def hang() -> None:
    await asyncio.Event().wait()


def hang_in_a_thread() -> None:
    time.sleep(3600)
    charge()


@pytest.mark.slow
@pytest.mark.parametrize("step", [hang, hang_in_a_thread])
def test_a_step_that_hangs_times_out_and_is_compensated_after_it_has_ended(step: Callable[[], None]) -> None:
    async def pays(run: Run) -> None:
        await run.step(step, undo=refund, timeout_s=30, retry=Retry(attempts=1))

    reasons = []

    def check(outcome: Outcome) -> None:
        reasons.append(outcome.rolled_back)
        assert outcome.rolled_back
        assert is_settled(outcome)

    everywhere(Workflows("shop").workflow(pays), fresh=effects.clear, check=check)
    assert "no result within 30 s" in reasons[0]


@pytest.mark.slow
def test_a_thread_that_hangs_ends_with_its_process() -> None:
    def version():
        async def pays(run: Run) -> None:
            await run.step(hang_in_a_thread, undo=refund, timeout_s=5, retry=Retry(attempts=3))

        return Workflows("shop").workflow(pays)

    across_deploy(version(), version(), fresh=effects.clear, check=is_settled)


@pytest.mark.slow
def test_a_service_that_hangs_times_out() -> None:
    async def answer(query: Mapping[str, str], body: bytes) -> Response:
        return await asyncio.sleep(60, Response(200, ""))

    async def posts(run: Run) -> None:
        await run.post("http://bank/pay", retry=TWICE)

    found = outcomes_of(Workflows("shop").workflow(posts), services={"http://bank/pay": answer})
    assert "TimeoutError" in found[0].rolled_back


@flows.workflow
async def assumes_a_failure_did_nothing(run: Run) -> str:
    try:
        await run.step(charge, retry=TWICE)
    except StepFailed:
        return "not charged"
    return "charged"


@plain_flows.workflow
def assumes_so_plainly(run: SyncRun) -> str:
    try:
        run.step(charge, retry=TWICE)
    except StepFailed:
        return "not charged"
    return "charged"


@pytest.mark.sampled(cases=1)
@both(assumes_a_failure_did_nothing, assumes_so_plainly)
@pytest.mark.parametrize(
    ("has_effect", "fault"), [(True, "the response is lost"), (False, "it fails before it has any effect")]
)
def test_a_step_fails_for_good_with_and_without_its_effect(workflow, has_effect: bool, fault: str) -> None:
    def check(outcome: Outcome) -> bool:
        return outcome.result != "not charged" or bool(effects) != has_effect

    with pytest.raises(AssertionError, match=f"<- {fault}, on every attempt"):
        everywhere(workflow, fresh=effects.clear, check=check)


@pytest.mark.slow
def test_a_step_may_have_more_attempts_than_the_test_allows_failures() -> None:
    async def pays(run: Run) -> None:
        await run.step(charge, undo=refund, retry=Retry(attempts=process.FAILURES_MAX + 2))

    everywhere(Workflows("shop").workflow(pays), fresh=effects.clear, check=is_settled)


@pytest.mark.slow
def test_an_attempt_in_a_thread_can_end_after_later_steps() -> None:
    async def ships(run: Run) -> None:
        await run.step(note, "packed", timeout_s=5)
        await run.step(note, "shipped")

    with pytest.raises(AssertionError, match=r"hangs past its timeout\n +note times out"):
        everywhere(
            Workflows("shop").workflow(ships),
            fresh=effects.clear,
            check=lambda outcome: outcome.rolled_back or effects[-1] == "shipped",
        )


# --- messages, progress and patches -------------------------------------------------------------------------


@flows.workflow
async def collects(run: Run) -> list[str]:
    items = [await run.receive("item")]
    await run.set_progress(len(items))
    if await run.patched("second-item"):
        items.append(await run.receive("item", timeout_s=DAY_S))
        await run.set_progress(len(items))
    return items


@plain_flows.workflow
def collects_plainly(run: SyncRun) -> list[str]:
    items = [run.receive("item")]
    run.set_progress(len(items))
    if run.patched("second-item"):
        items.append(run.receive("item", timeout_s=DAY_S))
        run.set_progress(len(items))
    return items


@both(collects, collects_plainly)
def test_messages_arrive_in_order_and_the_outcome_has_the_progress(workflow) -> None:
    found = outcomes_of(workflow, messages={"item": ["apple", "pear", "plum"]})
    assert found == [Outcome(["apple", "pear"], progress=2)] * len(found)


def test_a_missing_message_is_named() -> None:
    with pytest.raises(RuntimeError, match="waits for a message item, and `messages` has none left"):
        outcomes_of(collects)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"messages": {"item": "apple"}}, "map each name to a list of values"),
        ({"messages": {"item": [object()]}}, "a message cannot be sent as JSON"),
        ({"workers": [collects]}, "`workers` must be a list of `Workflows`"),
        ({"rounds": 0}, "`rounds` must be at least 1"),
    ],
)
def test_wrong_options_are_rejected(options: dict, text: str) -> None:
    with pytest.raises((TypeError, ValueError), match=text):
        outcomes_of(collects, **options)


# --- suspension and locks -----------------------------------------------------------------------------------


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("suspend", [True, False])
@pytest.mark.parametrize("is_plain", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_suspension_runs_finally_blocks(suspend: bool, is_plain: bool) -> None:
    async def waits(run: Run) -> None:
        try:
            await run.sleep(DAY_S)
        finally:
            note("finally")

    def waits_plainly(run: SyncRun) -> None:
        try:
            run.sleep(DAY_S)
        finally:
            note("finally")

    worker, function = (SyncWorkflows, waits_plainly) if is_plain else (Workflows, waits)
    counts = []
    workflow = worker("shop").workflow(suspend=suspend)(function)
    everywhere(workflow, fresh=effects.clear, check=lambda outcome: counts.append(len(effects)))
    assert counts[0] == (2 if suspend else 1)


@flows.workflow
async def transfers(run: Run) -> int:
    token = await run.lock("account")
    await run.step(note, run.id)
    await run.sleep(60)
    await run.step(note, run.id)
    return token


@flows.workflow
async def transfers_twice(run: Run) -> list[int]:
    return [*await run.gather(*(lambda run, gid=gid: run.step(transfers.run, gid) for gid in "ab"))]


@pytest.mark.slow
def test_a_lock_keeps_workflows_apart() -> None:
    def check(outcome: Outcome) -> None:
        assert len([*groupby(effects)]) <= 2
        assert outcome.rolled_back or len({*outcome.result}) == 2

    everywhere(transfers_twice, fresh=effects.clear, check=check, cancels=True)


@plain_flows.workflow
def locks_plainly(run: SyncRun, has_child: bool) -> int:
    token = run.lock("account")
    return run.step(locks_plainly.run, "child", False) if has_child else token


def test_a_lock_that_a_parent_holds_is_named() -> None:
    assert all(outcome.result for outcome in outcomes_of(locks_plainly, False))
    with pytest.raises(RuntimeError, match="Workflow child waits for a lock held by test-1"):
        outcomes_of(locks_plainly, True)


# --- workflows that continue as new -------------------------------------------------------------------------


@flows.workflow
async def sums(run: Run, total: int) -> int:
    await run.set_progress(total)
    if amount := await run.receive("add"):
        await run.continue_as_new(total + amount)
    return total


@plain_flows.workflow
def sums_plainly(run: SyncRun, total: int) -> int:
    run.set_progress(total)
    if amount := run.receive("add"):
        run.continue_as_new(total + amount)
    return total


@pytest.mark.slow
@both(sums, sums_plainly)
def test_no_message_is_lost_between_rounds(workflow) -> None:
    assert {*outcomes_of(workflow, 0, messages={"add": [1, 2, 0]})} == {Outcome(3, progress=3)}


@pytest.mark.slow
@both(sums, sums_plainly)
def test_an_endless_workflow_is_checked_once_it_only_waits(workflow) -> None:
    found = outcomes_of(workflow, 0, messages={"add": [1, 2]}, rounds=5)
    assert {*found} == {Outcome(progress=3, is_running=True)}


@flows.workflow
async def bills(run: Run, month: int) -> None:
    await run.step(note, f"month {month}")
    await run.sleep(30 * DAY_S)
    await run.continue_as_new(month + 1)


@pytest.mark.slow
def test_an_endless_workflow_is_checked_after_its_rounds() -> None:
    def check(outcome: Outcome) -> None:
        assert outcome.rolled_back or (outcome.is_running and {*effects} == {"month 1", "month 2"})

    everywhere(bills, 1, fresh=effects.clear, check=check, rounds=2, cancels=True)


def test_an_endless_workflow_needs_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "ROUNDS_MAX", 2)
    with pytest.raises(AssertionError, match=r"continued as new 2 times\. If it never ends, pass `rounds`"):
        outcomes_of(bills, 1)


# --- clients ------------------------------------------------------------------------------------------------

warehouse = Workflows("warehouse")
client, plain_client = WorkflowClient("warehouse"), SyncWorkflowClient("warehouse")


@warehouse.workflow
async def pack(run: Run) -> str:
    await run.set_progress("open")
    label = await run.receive("label")
    await run.sleep(DAY_S)
    return label


async def have_packed() -> list[str]:
    await client.start("pack", "parcel")
    await client.send_message("parcel", "label", "Paris", message_id="1")
    return [await client.result("parcel"), await client.progress("parcel")]


def have_packed_plainly() -> list[str]:
    plain_client.start("pack", "parcel")
    plain_client.send_message("parcel", "label", "Paris", message_id="1")
    return [plain_client.result("parcel"), plain_client.progress("parcel")]


def with_step(step: Callable[[], object]):
    async def order(run: Run) -> object:
        return await run.step(step)

    return Workflows("shop").workflow(order)


@pytest.mark.slow
@both(with_step(have_packed), with_step(have_packed_plainly))
def test_a_step_may_use_a_client(workflow) -> None:
    found = outcomes_of(workflow, workers=[warehouse])
    assert all(outcome.rolled_back or outcome.result == ["Paris", "open"] for outcome in found)
    with pytest.raises(RuntimeError, match="No worker of warehouse has a workflow called pack"):
        outcomes_of(workflow)


@pytest.mark.slow
def test_a_workflow_of_another_service_need_not_run() -> None:
    def start() -> None:
        with SyncWorkflowClient("warehouse") as own:
            own.start("pack", "parcel")

    assert outcomes_of(with_step(start))[0] == Outcome()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [[warehouse], []], ids=["received", "never received"])
def test_a_test_finds_a_step_that_sends_a_message_without_an_id(workers) -> None:
    async def have_packed_carelessly() -> None:
        await client.start("pack", "parcel")
        await client.send_message("parcel" if workers else "elsewhere", "label", "Paris")

    with pytest.raises(AssertionError, match="a retry may repeat a message"):
        outcomes_of(with_step(have_packed_carelessly), workers=workers)


@pytest.mark.parametrize("workers", [[warehouse], []], ids=["received", "never received"])
def test_a_message_that_gains_an_id_halts_as_in_a_cluster(workers) -> None:
    ids = [None, "late"]

    async def have_packed() -> None:
        await client.start("pack", "parcel")
        gid = "parcel" if workers else "elsewhere"
        await client.send_message(gid, "label", "Paris", message_id=ids.pop(0))
        if ids:
            raise ConnectionError

    with pytest.raises(NeedsAttention, match="a retry may repeat a message"):
        run_once(with_step(have_packed), workers=workers)
