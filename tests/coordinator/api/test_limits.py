"""What a caller can create is limited, and room comes back. The tests lower the limits."""

import asyncio
import json

from coordinator import schedules
from coordinator.api import dtm
from coordinator.storage import topics, workflows
from coordinator.workflows import heartbeats, quotas
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, virtually

TOKEN = "unbound operate"
CALL = {"function": "pay", "arguments": "[[], {}]"}
CRON = {"cron": "0 0 1 1 *", "zone": "UTC", "missed": "none", **CALL}


async def poll(api: Api, service: str, process: str = "p", **fields) -> int:
    return (await api.work(TOKEN, "poll", service, process=process, patience_ms=5_000, **fields)).status


async def schedule(api: Api, service: str, name: str, **fields) -> int:
    return (await api.work(TOKEN, "schedule", service, schedule=name, **CRON | fields)).status


def service_keys(world: World) -> list[str]:
    prefix = workflows.SERVICES
    return sorted(key.removeprefix(prefix) for key in world.disk.items if key.startswith(prefix))


@virtually
async def test_services(monkeypatch) -> None:
    monkeypatch.setattr(quotas, "SERVICES_MAX", 3)
    async with World() as world:
        api = Api(world)
        assert (await poll(api, "a"), await schedule(api, "b", "s")) == (200, 200)
        await api.command(TOKEN, "c", do="start", gid="g", **CALL)
        assert (await poll(api, "d"), await schedule(api, "d", "t")) == (429, 429)
        assert (await api.command(TOKEN, "d", do="start", gid="h", **CALL))["status"] == 429
        await api.work(TOKEN, "leave", "d")
        assert service_keys(world) == ["a/process/p", "c/run/g"]
        assert [await poll(api, name) for name in "abc"] == [200] * 3


@virtually
async def test_services_whose_workers_are_gone_make_room_even_in_an_idle_cluster(monkeypatch) -> None:
    monkeypatch.setattr(quotas, "SERVICES_MAX", 2)
    async with World() as world:
        api = Api(world)
        assert [await poll(api, name) for name in "abc"] == [200, 200, 429]
        await asyncio.sleep(6)
        assert [await poll(api, "c") for _ in range(2)] == [429, 200]
        assert service_keys(world) == ["c/process/p"]


@virtually
async def test_workers_count_while_they_run(monkeypatch) -> None:
    monkeypatch.setattr(quotas, "WORKERS_MAX", 1)
    async with World() as world:
        api = Api(world)
        assert [await poll(api, "shop", name) for name in "pqp"] == [200, 429, 200]
        assert (await api.command(TOKEN, "shop", do="start", gid="g", **CALL))["is"] == "claimed"
        await asyncio.sleep(6)
        assert await poll(api, "shop", "q") == 200


@virtually
async def test_the_queue_of_a_function_counts_until_it_is_idle(monkeypatch) -> None:
    monkeypatch.setattr(quotas, "QUEUES_MAX", 1)
    first, second = ({"do": "start", "gid": name, **CALL, "function": name, "at_once": 1} for name in "fg")
    async with World() as world:
        api = Api(world)
        await poll(api, "shop")
        assert (await api.command(TOKEN, "shop", **first))["is"] == "claimed"
        await asyncio.sleep(3)
        await poll(api, "shop")
        assert (await api.command(TOKEN, "shop", **second))["status"] == 429
        assert (await api.command(TOKEN, "shop", **first | {"gid": "queued"}))["is"] == "busy"
        for gid in "f", "queued":
            await api.ok(TOKEN, f"POST /v1/transactions/{gid}/stop")
        await asyncio.sleep(3)
        await poll(api, "shop")
        assert (await api.command(TOKEN, "shop", **second))["is"] == "claimed"


@virtually
async def test_a_long_poll_too_many_is_refused_at_once_and_keeps_its_lease(monkeypatch) -> None:
    monkeypatch.setattr(heartbeats, "LONG_POLLS_MAX", 2)
    async with World() as world:
        api = Api(world)
        polls = asyncio.as_completed([poll(api, "shop", name, wait_ms=1_000) for name in "pqr"])
        assert [await each for each in polls] == [429, 200, 200]
        assert len(service_keys(world)) == 3
        assert await poll(api, "shop", wait_ms=1_000) == 200


@virtually
async def test_a_wait_too_many_is_answered_at_once_and_its_transaction_runs(monkeypatch) -> None:
    monkeypatch.setattr(dtm, "WAITS_MAX", 1)
    saga = {"trans_type": "saga", "steps": [{"action": "http://a.example/"}], "wait_result": True}
    async with World() as world:
        api, world.participants.takes_s = Api(world), 1
        submits = [api.ask(TOKEN, "POST /api/dtmsvr/submit", saga | {"gid": gid}) for gid in "ab"]
        assert [(await each).status for each in asyncio.as_completed(submits)] == [425, 200]
        assert [(await world.finished(gid)).status for gid in "ab"] == ["succeed"] * 2
        await api.ok(TOKEN, "POST /api/dtmsvr/submit", saga | {"gid": "c"})


@virtually
async def test_topics(monkeypatch) -> None:
    async with World() as world:
        api = Api(world)

        async def subscribe(topic: str, host: str = "a") -> int:
            return (
                await api.ask(TOKEN, f"GET /api/dtmsvr/subscribe?topic={topic}&url=http://{host}/")
            ).status

        assert [await subscribe(name) for name in "abc"] == [200] * 3
        monkeypatch.setattr(topics, "TOPICS_MAX", 2)
        assert (await subscribe("d"), await subscribe("c", "b")) == (429, 200)
        for name in "ab":
            await api.ok(TOKEN, f"DELETE /api/dtmsvr/topic/{name}")
        assert await subscribe("d") == 200


@virtually
async def test_schedules_and_those_that_were_stored_beyond_a_limit(monkeypatch) -> None:
    large = json.dumps([["x" * 100], {}])
    async with World() as world:
        api = Api(world)
        assert [await schedule(api, name, name, arguments=large) for name in "abc"] == [200] * 3
        monkeypatch.setattr(schedules, "ARGUMENTS_BYTES_MAX", 100)
        monkeypatch.setattr(schedules, "ALL_SCHEDULES_MAX", 2)
        monkeypatch.setattr(schedules, "READ_PAGE_SIZE", 2)
        await world.living.stop()
        await world.living.start()
        assert len((await api.ok(TOKEN, "GET /v1/schedules"))["schedules"]) == 3
        assert await schedule(api, "a", "a", arguments=large) == 200
        assert await schedule(api, "a", "a", arguments=large + " ") == 400
        assert await schedule(api, "d", "d") == 429
        for name in "ab":
            await api.ok(TOKEN, f"POST /v1/schedules/{name}/remove")
        assert (await schedule(api, "d", "d", arguments=large), await schedule(api, "d", "d")) == (400, 200)


@virtually
async def test_the_steps_of_a_workflow_of_dtm(monkeypatch) -> None:
    monkeypatch.setattr(workflows, "OUTCOMES_MAX", 2)
    workflow = {"gid": "g", "trans_type": "workflow", "op": "action", "status": "succeed"}
    async with World() as world:
        api = Api(world)
        await api.ok(TOKEN, "POST /api/dtmsvr/prepareWorkflow", workflow)
        steps = (workflow | {"branch_id": number} for number in "1232")
        answers = [await api.ask(TOKEN, "POST /api/dtmsvr/registerBranch", step) for step in steps]
        assert [answer.status for answer in answers] == [200, 200, 409, 200]
        assert not await world.client.unreadable()
