"""An action with `if_stage` applies only to a transaction that is where the operator saw it."""

import asyncio

import pytest

from coordinator.transaction import Result, Status
from tests.support.coordinator.guarded import Answer, Api
from tests.support.coordinator.world import World, message, saga, saga_at, virtually

OPERATOR = "unbound operate"
ACTIONS = ("rollback?reason=r", "stop?reason=r", "skip?step=02/action&reason=r")


async def look(world: World, gid: str = "g") -> dict:
    return await Api(world).ok(OPERATOR, f"GET /v1/transactions/{gid}")


async def act(world: World, action: str, seen: dict) -> Answer:
    line = f"POST /v1/transactions/{seen['gid']}/{action}&if_stage={seen['stage']}"
    return await Api(world).ask(OPERATOR, line)


@pytest.mark.slow
@pytest.mark.parametrize("action", ACTIONS)
@virtually
async def test_further_failures_are_no_change_and_a_repeated_request_succeeds(action: str) -> None:
    async with World() as world:
        world.participants.answers["02/action"] = [Result.TIMEOUT, Result.BAD_ANSWER]
        await world.client.submit(saga(steps=3))
        await asyncio.sleep(1)
        seen = await look(world)
        await asyncio.sleep(1000)
        assert (await look(world))["attention"] and not seen["attention"]
        for _ in range(2):
            assert (await act(world, action, seen)).status == 200


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("action", [*ACTIONS[:2], "retry?reason=r", "skip?step=03/action&reason=r"])
@virtually
async def test_one_that_is_stuck_at_its_next_step_is_left_alone(action: str) -> None:
    async with World() as world:
        world.participants.answers |= {
            "02/action": [Result.TIMEOUT, Result.DONE],
            "03/action": [Result.TIMEOUT],
        }
        await world.client.submit(saga(steps=3))
        await asyncio.sleep(1)
        seen = await look(world)
        await asyncio.sleep(15)
        refused = await act(world, action, seen)
        assert (refused.status, refused.json["applied"]) == (409, "no")
        assert refused.json["error"] == "transaction g has moved on since you saw it"
        now = await look(world)
        assert now["status"] == "submitted" and all(entry["branch"] for entry in now["timeline"])


@virtually
async def test_the_stage_is_checked_again_after_a_conflicting_write(monkeypatch) -> None:
    async with World() as world:
        world.participants.answers |= {
            "01/action": [Result.TIMEOUT, Result.DONE],
            "02/action": [Result.TIMEOUT],
        }
        await world.client.submit(saga())
        await asyncio.sleep(1)
        coordinator, seen = world.living.coordinator, await look(world)
        write = coordinator._write

        async def write_late(*args):
            await asyncio.sleep(15)
            return await write(*args)

        monkeypatch.setattr(coordinator, "_write", write_late)
        assert (await act(world, "rollback?reason=r", seen)).status == 409
        assert (await world.client.get("g")).status is Status.SUBMITTED


@virtually
async def test_those_behind_a_circuit_breaker_recover_with_their_participant() -> None:
    async with World() as world:
        world.participants.answers["action"] = [Result.UNREACHABLE]
        for number in range(10):
            await world.client.submit(saga_at(f"g{number}", "pay", retry_interval_s=3600))
            await asyncio.sleep(0.1)
        await asyncio.sleep(5)
        in_backoff, never_called = await look(world, "g0"), await look(world, "g9")
        assert never_called["attempts"] == 0
        assert never_called["actions"] == ["retry", "done", "redirect", "skip", "rollback", "stop"]
        assert not (await act(world, "retry?reason=r", never_called)).json["is_retried"]

        world.participants.answers.clear()
        await world.finished("g9")
        await asyncio.sleep(5)
        assert "has recovered since" in (await act(world, "stop?reason=r", in_backoff)).json["error"]
        assert (await act(world, "retry?reason=r", in_backoff)).json["is_retried"]
        assert (await world.finished("g0", 5)).status is Status.SUCCEED


@pytest.mark.slow
@virtually
async def test_a_rollback_that_is_stuck_is_found_as_being_rolled_back() -> None:
    async with World() as world:
        world.participants.answers |= {"action": [Result.TIMEOUT], "compensate": [Result.TIMEOUT]}
        await world.client.submit(saga())
        await asyncio.sleep(1)
        await world.client.roll_back("g", "ada")
        await asyncio.sleep(1000)
        for status in "being+rolled+back", "being-rolled-back", "needs+attention":
            found = await Api(world).ok(OPERATOR, f"GET /v1/transactions?status={status}")
            assert [each["gid"] for each in found["transactions"]] == ["g"]
        shown = await look(world)
        assert "rollback" not in shown["actions"]
        assert "committed, such as 01/action (given up: timeout):" in shown["explanation"]["committed"]


@virtually
async def test_a_check_back_is_offered_no_skip_and_its_message_no_rollback() -> None:
    async with World() as world:
        world.participants.answers["msg"] = [Result.TIMEOUT]
        await world.client.prepare(message())
        await asyncio.sleep(40)
        assert (await look(world))["actions"] == ["retry", "done", "redirect", "stop"]


@virtually
async def test_a_stage_that_the_api_has_not_returned_is_rejected() -> None:
    async with World() as world:
        await world.client.prepare(message())
        assert (await act(world, "stop?reason=r", {"gid": "g", "stage": "stuck"})).status == 400
