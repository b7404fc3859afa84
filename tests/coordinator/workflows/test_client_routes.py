"""The requests of programs that run no workflows: starts, messages, results and progress."""

import json

import pytest

from coordinator.storage.kv import KVUnavailable
from tests.coordinator.workflows.variants import variants
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, virtually

START = {"service": "shop", "gid": "g", "function": "order", "arguments": '[[1], {"a": 2, "b": 3}]'}
SCHEDULE = START | {"schedule": "daily", "cron": "0 0 * * *", "zone": "UTC", "missed": "last"}
MESSAGE = {"service": "shop", "gid": "g", "name": "item", "message_id": "m", "data": "1"}
NO_JSON = ["{", "NaN", "[" * 100_000, "1 2", "\ud800", "1" * 5_000 + "x"]


async def post(api: Api, route: str, body: object, sender: str = "unbound submit") -> int:
    return (await api.ask(sender, f"POST /v1/workflows/{route}", body)).status


async def claim(api: Api, gid: str = "g") -> dict:
    await api.work("shop submit", "poll", "shop", patience_ms=60_000, functions={"order": [0, 0]})
    return await api.command("shop submit", "shop", do="claim", gid=gid)


@virtually
async def test_a_node_without_a_majority_sends_its_callers_away(monkeypatch) -> None:
    async def fail() -> None:
        raise KVUnavailable("n2 and n3 do not answer", may_be_applied=False)

    async with World() as world:
        api, waiting = Api(world), {"service": "shop", "process": "p", "awaited": ["g"], "wait_ms": 1_000}
        await post(api, "start", START)
        assert await post(api, "await", waiting) == (await api.ask("", "GET /v1/ready")).status == 200
        monkeypatch.setattr(world.living, "catch_up", fail)
        check = await api.ask("", "GET /v1/ready")
        assert await post(api, "await", waiting) == check.status == 503
        assert "n2" not in check.text


@virtually
async def test_a_start_is_idempotent_however_its_arguments_are_written() -> None:
    async with World() as world:
        api = Api(world)
        for arguments in (START["arguments"], START["arguments"], '[ [1],{"b":3,"a":2}]'):
            assert await post(api, "start", START | {"arguments": arguments}) == 200
        for other in ({"arguments": "[[2], {}]"}, {"function": "refund"}, {"service": "billing"}):
            assert await post(api, "start", START | other) == 409
        assert (await claim(api))["arguments"] == START["arguments"]


@pytest.mark.parametrize(
    "correction", ['[[], "keys", []]', '[["1"], "lost", "as 0.12.0 has put it into outboxes"]']
)
@virtually
async def test_arguments_keep_their_corrections(correction: str) -> None:
    async with World() as world:
        api, arguments = Api(world), f'[[{{"1": 2}}], {{}}, {{"0": [{correction}]}}]'
        assert [await post(api, "start", START | {"arguments": arguments}) for _ in range(2)] == [200] * 2
        assert (await claim(api))["arguments"] == arguments


@virtually
async def test_the_limits_are_the_worker_s_and_not_the_caller_s() -> None:
    async with World() as world:
        api = Api(world)
        for gid in "gh":
            assert await post(api, "start", START | {"gid": gid, "at_once": 1}) == 200
        assert [(await claim(api, gid))["is"] for gid in "gh"] == ["claimed"] * 2


@virtually
async def test_arguments_and_data_of_the_wrong_form() -> None:
    async with World() as world:
        api = Api(world)
        for arguments in (
            *NO_JSON,
            "",
            "null",
            "[1, 2]",
            "[[]]",
            "[{}, []]",
            "[[], {}, 3]",
            '[[1], {}, {"0": [3]}]',
            '[[1], {}, {"0": [[[], "unconverted", null]]}]',
            '{"a": 1}',
            [[], {}],
        ):
            assert await post(api, "start", START | {"arguments": arguments}) == 400, arguments
            assert await post(api, "schedule", SCHEDULE | {"arguments": arguments}) == 400, arguments
        assert await post(api, "schedule", SCHEDULE) == 200
        assert await post(api, "message", MESSAGE) == 404
        assert await post(api, "start", START) == 200
        for data in (*NO_JSON, {"a": 1}):
            assert await post(api, "message", MESSAGE | {"data": data}) == 400, data
        assert await post(api, "message", MESSAGE | {"data": json.dumps("x" * 400_000)}) == 409
        assert [each["kind"] for each in (await claim(api))["entries"]] == ["claim"]


@pytest.mark.parametrize(
    "data", ['"\\ud800"', "1e999", "1" * 5_000, "[" * 400 + "]" * 400, '{"a": 1, "a": 2}'], ids=range(5)
)
@virtually
async def test_unusual_json_is_refused_or_reaches_the_worker_unchanged(data: str) -> None:
    async with World() as world:
        api, arguments = Api(world), f"[[{data}], {{}}]"
        await post(api, "start", START)
        sent = [await post(api, "message", MESSAGE | {"data": data}) for _ in range(2)]
        begun = [await post(api, "start", START | {"gid": "h", "arguments": arguments}) for _ in range(2)]
        assert {*sent, *begun} in ({200}, {400})
        if sent[0] == 200:
            assert (await claim(api))["entries"][0]["data"] == data
            assert (await claim(api, "h"))["arguments"] == arguments
            await api.ok("unbound read", "GET /v1/transactions/h")


@pytest.mark.slow
@virtually
async def test_odd_fields() -> None:
    async with World() as world:
        api = Api(world)
        await post(api, "start", START)
        for route, valid in (("start", START | {"gid": "new"}), ("message", MESSAGE)):
            for body in (*variants(valid), None, [], "a"):
                assert await post(api, route, body) in (200, 400, 404, 409), body
        await world.living.stop()
        await world.living.start()
        api = Api(world)
        await api.ok("unbound read", "GET /v1/transactions/g")
        assert (await claim(api))["is"] == "claimed"


@virtually
async def test_a_bound_token_reaches_only_its_service() -> None:
    async with World() as world:
        api = Api(world)
        assert await post(api, "start", START, "billing submit") == 403
        assert await post(api, "start", START, "shop read") == 403
        assert await post(api, "start", START, "shop submit") == 200
        assert await post(api, "message", MESSAGE, "billing submit") == 403
        assert await post(api, "message", MESSAGE | {"service": "billing"}, "billing submit") == 404
        assert await post(api, "message", MESSAGE, "shop submit") == 200
        for do in ("result", "progress"):
            assert (await api.command("billing submit", "billing", do=do, gid="g"))["status"] == 404
            assert (await api.command("shop submit", "shop", do=do, gid="g"))["is"] != "error"
        # The answer is the same as for an id that does not exist.
        awaited = await api.work("billing submit", "await", "billing", awaited=["g", "unknown"])
        assert awaited.json == {"ended": ["g", "unknown"]}


@virtually
async def test_a_child_of_another_service_needs_a_token_that_may_join() -> None:
    child = {"do": "start", "gid": "child", "function": "invoice", "arguments": "[[], {}]", "parent": "g"}
    async with World() as world:
        api = Api(world)
        await post(api, "start", START)
        assert (await api.command("billing submit", "billing", **child))["status"] == 403
        assert (await api.command("joining submit", "billing", **child))["is"] == "busy"
        cancel = await api.command("shop submit", "shop", do="cancel_child", gid="child", parent="g")
        assert (cancel["is"], (await world.client.get("child")).status) == ("busy", "failed")
