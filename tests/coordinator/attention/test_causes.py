"""The transactions that need attention are grouped by cause, and a search finds the members of a group."""

import asyncio
from urllib.parse import quote

import pytest

from coordinator.scope import Scope
from coordinator.storage import records
from coordinator.transaction import Result
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, saga_at, virtually


async def summaries(world: World, reader: str = "unbound read") -> list[str]:
    answer = await Api(world).ok(reader, "GET /v1/causes")
    assert answer["is_complete"]
    return [cause["summary"] for cause in answer["causes"]]


async def members(world: World, cause: str) -> list[str]:
    found = await Api(world).ok("unbound read", f"GET /v1/transactions?cause={quote(cause)}")
    return sorted(each["gid"] for each in found["transactions"])


@pytest.mark.slow
@virtually
async def test_groups_follow_an_outage_a_rollback_a_restart_and_the_recovery(monkeypatch) -> None:
    async with World() as world:
        world.participants.answers |= {"action": [Result.BAD_ANSWER], "compensate": [Result.BAD_ANSWER]}
        for number in range(9):
            await world.client.submit(saga_at(f"p{number}", "pay"), Scope("shop" if number < 2 else "other"))
        await world.client.submit(saga_at("m", "mail"))
        await asyncio.sleep(400)
        with monkeypatch.context() as patched:
            read, reads = records.read, []
            patched.setattr(records, "read", lambda kv, gid: reads.append(gid) or read(kv, gid))
            assert await summaries(world) == [
                "9 sagas wait for http://pay:80/do",
                "1 saga waits for http://mail:80/do",
            ]
            assert len(reads) < 5
        assert await summaries(world, "shop read") == ["2 sagas wait for http://pay:80/do"]
        assert await summaries(world, "billing read") == []
        assert await members(world, "http://mail:80/do") == ["m"]

        await world.client.roll_back("m", "ada")
        await world.client.stop("p8", "ada")
        await world.living.stop()
        await world.__aenter__()
        await asyncio.sleep(600)
        assert await summaries(world) == [
            "8 sagas wait for http://pay:80/do",
            "1 saga waits for http://mail:80/undo",
        ]
        assert await members(world, "http://mail:80/do") == []
        assert await members(world, "http://pay:80/do") == [f"p{number}" for number in range(8)]
        assert world.client.state().attention == 9

        world.participants.answers.clear()
        await asyncio.sleep(600)
        assert await summaries(world) == [] and world.client.state().attention == 0


@virtually
async def test_payloads_are_masked_and_those_of_a_service_that_hides_values_are_left_out() -> None:
    async with World() as world:
        api, saga = Api(world), saga_at("g", "pay")
        saga.branches[0].payload = '{"cents": 12345678901234567890, "password": "hunter2"}'
        await world.client.submit(saga, Scope("shop"))
        [payload] = (await api.ok("shop read", "GET /v1/transactions/g"))["payloads"]
        assert payload["value"] == '{"cents": 12345678901234567890, "password": "***"}'
        await api.work("shop submit", "poll", "shop", hide_values={"": True}, patience_ms=5000, wait_ms=0)
        hidden = await api.ask("shop read", "GET /v1/transactions/g")
        assert hidden.json["values_hidden"] and "cents" not in hidden.text
