"""A step that an operator has done by hand is done once, or the workflow's history names the duplicate."""

import asyncio

import pytest

from coordinator.clashes import Clash
from quorumlog import NeedsAttention, Refused, RolledBack, Run
from quorumlog.http import Reply
from tests.library.workflows.operators import act, refusal, request
from tests.library.workflows.world import World, outcome, run_for, running, until, virtually

DONE = "done?step=01/action"
UNSENT = Reply(0, "connection refused", was_sent=False)


class Service:
    """Its attempts fail until it is up. They then take ten seconds, and end with `error`."""

    def __init__(self, error: Exception | None = None, *, is_up: bool = False) -> None:
        self.is_up, self.error, self.calls = is_up, error, 0

    async def pay(self) -> str:
        if not self.is_up:
            raise OSError("down")
        self.calls += 1
        await asyncio.sleep(10)
        if self.error:
            raise self.error
        return "its own"

    def workflow(self):
        async def order(run: Run) -> str:
            return await run.step(self.pay, undo=self.refund)

        return order

    async def refund(self) -> None:
        pass


async def shown(world: World) -> dict:
    return (await request(world, "GET", "1"))[1]


async def warnings(world: World) -> list[str]:
    return (await shown(world))["explanation"]["warnings"]


def says(clash: Clash | None) -> list[str]:
    return [clash.describe("01/action")] if clash else []


@pytest.mark.parametrize(("reply", "clash"), [(UNSENT, None), (Reply(504, ""), Clash.POSSIBLE)])
@virtually
async def test_a_step_that_waits_is_not_called_again(world: World, reply: Reply, clash: Clash | None) -> None:
    async def order(run: Run) -> object:
        return await run.post("http://pay/")

    world.answers["http://pay/"] = [reply] * 100
    async with running(world, order) as flow:
        await flow.start("1")
        await asyncio.sleep(0.5)
        failures = len(world.posts)
        world.answers.clear()
        await act(world, DONE, '"by hand"')
        assert await flow.result("1") == "by hand"
    assert (len(world.posts), await warnings(world)) == (failures, says(clash))


@pytest.mark.parametrize("has_failed", [True, False])
@pytest.mark.parametrize(
    ("error", "result", "clash"),
    [
        (None, "its own", Clash.DUPLICATE),
        (TimeoutError(), "by hand", Clash.POSSIBLE),
        (Refused("it is paid"), "by hand", Clash.POSSIBLE),
    ],
)
@virtually
async def test_an_attempt_in_flight(world: World, error, result: str, clash: Clash, has_failed: bool) -> None:
    service = Service(error, is_up=not has_failed)
    async with running(world, service.workflow()) as flow:
        await flow.start("1")
        await asyncio.sleep(0.5)
        stage, service.is_up = (await shown(world))["stage"], True
        await until(lambda: service.calls)
        assert (await refusal(world, f"{DONE}&dry_run=true")).startswith("200" if has_failed else "404")
        answer = await act(world, f"{DONE}&if_stage={stage}", '"by hand"')
        assert answer["explanation"]["warnings"] == says(Clash.PENDING)
        assert await flow.result("1") == result
    await act(world, f"{DONE}&if_stage={stage}", '"by hand"')
    assert (service.calls, await warnings(world)) == (1, says(clash))


@virtually
async def test_during_a_takeover(world: World) -> None:
    service = Service(is_up=True)
    await run_for(1, world, service.workflow())
    await act(world, DONE, '"by hand"')
    assert await outcome(world, service.workflow()) == "by hand"
    assert service.calls == 1 and "duplicate" in (await warnings(world))[0]


@pytest.mark.parametrize(("error", "clash"), [(None, Clash.DUPLICATE), (Refused("no"), Clash.TOO_LATE)])
@virtually
async def test_after_the_step_has_ended(world: World, error, clash: Clash) -> None:
    await outcome(world, Service(error, is_up=True).workflow())
    assert (await shown(world))["may_be_committed"] == (error is None)
    for _ in range(2):
        assert await refusal(world, DONE) == f"409 {clash.describe('01/action (pay)')}"
    found = await shown(world)
    assert [each["op"] for each in found["timeline"] if not each["branch"]] == [f"done 01/action: {clash}"]
    assert (found["explanation"]["warnings"], found["may_be_committed"]) == (says(clash), True)


@pytest.mark.parametrize("result", ['"by hand"', '"other"'])
@virtually
async def test_a_second_operator_hears_that_it_was_done(world: World, result: str) -> None:
    await run_for(0.5, world, Service().workflow())
    await act(world, DONE, '"by hand"')
    status, answer = await request(world, "POST", f"1/{DONE}&reason=mine", result)
    assert (status, answer["reason"]) == (409, "clash") and "already done by hand" in answer["error"]
    assert await outcome(world, Service().workflow()) == "by hand"
    assert says(Clash.SECOND_OPERATOR)[0] in await warnings(world)


@virtually
async def test_an_invalid_result_halts_the_workflow_instead_of_repeating_the_work(world: World) -> None:
    service = Service()
    async with running(world, service.workflow()) as flow:
        await flow.start("1")
        await asyncio.sleep(0.5)
        await act(world, DONE, "7")
        service.is_up = True
        await asyncio.sleep(60)
        with pytest.raises(NeedsAttention, match="tx done 1 01 --result JSON"):
            await flow.result("1")
        await request(world, "POST", f"1/{DONE}&reason=a+correction", '"by hand"')
        assert (await flow.result("1"), service.calls) == ("by hand", 0)


@virtually
async def test_a_duplicate_outlives_the_journal_and_the_next_run_is_other_work(world: World) -> None:
    service = Service(is_up=True)

    async def order(run: Run, month: int = 1) -> str:
        paid = await run.step(service.pay, undo=service.refund)
        return paid if month == 2 else await run.continue_as_new(month + 1)

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: service.calls)
        first = f"{DONE}&if_stage={(await shown(world))['stage']}"
        await act(world, first, '"by hand"')
        await until(lambda: service.calls == 2)
        await act(world, first, '"by hand"')
        assert await warnings(world) == says(Clash.DUPLICATE)
        _, answer = await request(world, "POST", f"1/{first}&reason=mine", '"by hand"')
        assert "may be a duplicate" in answer["error"] and not world.journal("1", "complete")
        assert await flow.result("1") == "its own"


@virtually
async def test_work_that_a_refusal_has_overtaken_remains_after_the_rollback(
    world: World, monkeypatch
) -> None:
    """The worker records the refusal before it reads the operator's request."""
    monkeypatch.setattr("quorumlog.workflows.execution.attempts.Attempts.complete", lambda *_: None)
    service = Service(Refused("no"), is_up=True)
    async with running(world, service.workflow()) as flow:
        await flow.start("1")
        await until(lambda: service.calls)
        await act(world, DONE, '"by hand"')
        with pytest.raises(RolledBack):
            await flow.result("1")
    assert (await warnings(world), (await shown(world))["may_be_committed"]) == (says(Clash.TOO_LATE), True)


@pytest.mark.parametrize("has_undo", [True, False])
@virtually
async def test_a_first_attempt_that_succeeds_remains_after_a_rollback(world: World, has_undo: bool) -> None:
    service = Service(is_up=True)

    async def order(run: Run) -> None:
        await run.step(service.pay, undo=service.refund if has_undo else None)
        raise Refused("no")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: service.calls)
        assert (await refusal(world, DONE, '"by hand"')).startswith("200" if has_undo else "409")
        with pytest.raises(RolledBack) as raised:
            await flow.result("1")
    assert raised.value.may_be_committed
    assert await warnings(world) == says(Clash.DUPLICATE if has_undo else Clash.TOO_EARLY)


@virtually
async def test_a_repeated_request_by_name_does_not_complete_the_next_step(world: World) -> None:
    service = Service()

    async def order(run: Run) -> list[str]:
        return [await run.step(service.pay) for _ in range(2)]

    async with running(world, order) as flow:
        await flow.start("1")
        for expected in "200", "409":
            await asyncio.sleep(2)
            assert (await refusal(world, "done?step=pay", '"first"')).startswith(expected)
        await act(world, "done?step=02", '"second"')
        assert await flow.result("1") == ["first", "second"]
