"""A purge removes finished transactions by a filter, and keeps their ids."""

import asyncio

import pytest

from coordinator.scope import Scope
from coordinator.storage import keys
from coordinator.storage.kv import KVUnavailable, Write
from coordinator.transaction import Result, Status
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.idle import pause
from tests.support.coordinator.world import World, saga, tcc, virtually

OPERATOR = "unbound operate"


async def finish(world: World, *gids: str, service: str = "shop") -> None:
    for gid in gids:
        await world.client.submit(saga(gid), Scope(service))
        await world.finished(gid)


async def listed(api: Api) -> set[str]:
    return {each["gid"] for each in (await api.ok("unbound read", "GET /v1/transactions"))["transactions"]}


@pytest.mark.parametrize("may_pack", [False, True])
@virtually
async def test_only_finished_matches_are_removed_and_a_retry_does_not_run_again(may_pack: bool) -> None:
    world = World()
    world.may_pack = may_pack
    async with world:
        await finish(world, "a", "b", "c")
        await finish(world, "other", service="billing")
        await world.client.prepare(tcc("open"), Scope("shop"))
        api, calls = Api(world), len(world.participants.calls)
        preview = await api.ok(OPERATOR, "POST /v1/purge?service=shop&dry_run=true")
        assert (preview["purged"], len(await listed(api))) == (["c", "b", "a"], 5)

        first = await api.ok(OPERATOR, "POST /v1/purge?service=shop&limit=2")
        last = await api.ok(OPERATOR, f"POST /v1/purge?service=shop&cursor={first['next_cursor']}")
        assert (first["purged"], last["purged"], last["next_cursor"]) == (["c", "b"], ["a"], "")
        assert await listed(api) == {"other", "open"}
        assert not [
            key for key in world.disk.items if key.endswith(("/a", "/a/request")) and keys.FORGET not in key
        ]

        await world.client.submit(saga("a"), Scope("shop"))
        assert (await world.client.wait("a", 1)).status is Status.SUCCEED
        assert len(world.participants.calls) == calls
        again = await api.ok(OPERATOR, "POST /v1/purge?id=a&id=open&id=nobody&id=other&id=other")
        assert (again["purged"], again["kept"]) == (["other"], [])


@pytest.mark.parametrize("query", ["type=saga", "id=own&id=other"])
@virtually
async def test_a_token_purges_only_its_own_service_and_needs_the_role(query: str) -> None:
    async with World() as world:
        await finish(world, "own")
        await finish(world, "other", service="billing")
        api = Api(world)
        for token in ("shop read", "shop submit"):
            assert (await api.ask(token, f"POST /v1/purge?{query}")).status == 403
        assert (await api.ok("shop operate", f"POST /v1/purge?{query}"))["purged"] == ["own"]
        assert await listed(api) == {"other"}


@pytest.mark.parametrize(
    "query", ["", "service=", "limit=5", "id=a&tag=b", "status=submitted", "until=0", "stuck=1s", "tags=a"]
)
@virtually
async def test_an_unclear_selection_removes_nothing(query: str) -> None:
    async with World() as world:
        await finish(world, "a")
        assert (await Api(world).ask(OPERATOR, f"POST /v1/purge?{query}")).status == 400
        assert await listed(Api(world)) == {"a"}


@virtually
async def test_too_many_ids_are_refused_with_the_limit() -> None:
    async with World() as world:
        ids = [f"id={number}" for number in range(201)]
        refusal = await Api(world).ask(OPERATOR, f"POST /v1/purge?{'&'.join(ids)}")
        assert refusal.status == 400
        assert "at most 200 ids" in refusal.json["error"]
        await Api(world).ok(OPERATOR, f"POST /v1/purge?{'&'.join(ids[:200])}")


@virtually
async def test_what_has_finished_since_the_preview_stays() -> None:
    async with World() as world:
        await finish(world, "a")
        api = Api(world)
        preview = await api.ok(OPERATOR, "POST /v1/purge?type=saga&dry_run=true")
        await finish(world, "b")
        await api.ok(OPERATOR, f"POST /v1/purge?type=saga&finished_before={preview['finished_before']}")
        assert await listed(api) == {"b"}


@virtually
async def test_one_with_a_call_in_flight_is_kept() -> None:
    async with World() as world:
        world.participants.takes_s, world.participants.answers["action"] = 2, [Result.DONE]
        await world.client.submit(saga())
        await asyncio.sleep(1)
        await world.client.stop("g", "an operator")
        answer = await Api(world).ok(OPERATOR, "POST /v1/purge?id=g")
        assert (answer["purged"], answer["kept"]) == ([], ["g"])


@pytest.mark.parametrize("service", ["shop", "billing"])
@virtually
async def test_an_unfinished_parent_still_learns_how_its_child_has_ended(service: str) -> None:
    async with World() as world:
        api, call = Api(world), {"function": "pay", "arguments": "[[], {}]"}
        await api.command("unbound submit", "shop", do="start", gid="parent", **call)
        await api.command("unbound submit", service, do="start", gid="child", parent="parent", **call)
        await world.client.stop("child", "an operator")
        await world.finished("child")
        answer = await api.ok(OPERATOR, "POST /v1/purge?id=child")
        end = await api.command("shop submit", "shop", do="cancel_child", gid="child", parent="parent")
        assert end == {"is": "over", "stopped": True}
        assert answer["kept"] == ([] if service == "shop" else ["child"])
        await world.client.stop("parent", "an operator")
        await api.ok(OPERATOR, "POST /v1/purge?type=workflow")
        assert not await listed(api)


@pytest.mark.parametrize(
    ("query", "logged"),
    [("id=a&id=b", "200 id='a b'"), ("service=shop&type=saga", "200 type='saga' service='shop'")],
)
@virtually
async def test_the_audit_log_says_what_was_selected(caplog, query: str, logged: str) -> None:
    async with World() as world:
        await Api(world).ok(OPERATOR, f"POST /v1/purge?{query}")
        assert any(message.endswith(logged) for message in caplog.messages)


@pytest.mark.parametrize("may_be_applied", [False, True])
@virtually
async def test_a_failed_write_is_not_reported_as_purged(may_be_applied: bool) -> None:
    def refuse(_: Write) -> int:
        raise KVUnavailable("no", may_be_applied=may_be_applied)

    async with World() as world:
        await finish(world, "a")
        world.disk.write = refuse
        answer = (await Api(world).ask(OPERATOR, "POST /v1/purge?id=a")).json
        assert (
            answer["applied"] == "unknown"
            if may_be_applied
            else (answer["purged"], answer["kept"]) == ([], ["a"])
        )


@virtually
async def test_nothing_is_purged_from_a_backup_before_it_is_resumed() -> None:
    async with World() as world:
        await finish(world, "a")
        await pause(world.living.coordinator)
        assert "tx resume" in (await Api(world).ask(OPERATOR, "POST /v1/purge?id=a")).json["error"]
        assert await listed(Api(world)) == {"a"}
