"""The lookup behind `quorumlog tx forgotten`."""

import asyncio

import pytest

from tests.support.coordinator import world as world_module
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.idle import pause
from tests.support.coordinator.world import World, saga, tcc, virtually

ROUTE = "POST /v1/unknown_ids"
IDS = {"ids": ["finished", "never/ü", "open", "removed"]}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("may_pack", [False, True])
@virtually
async def test_an_id_is_known_until_its_tombstone_expires(monkeypatch, may_pack: bool) -> None:
    monkeypatch.setattr(world_module, "ID_RETENTION_S", 20)
    world = World()
    world.may_pack = may_pack
    async with world:
        for gid in "finished", "removed":
            await world.client.submit(saga(gid))
            await world.finished(gid)
        await world.client.prepare(tcc("open"))
        api = Api(world)
        await api.ok("unbound operate", "POST /v1/purge?id=removed")
        answer = await api.ok("unbound read", ROUTE, IDS)
        assert (answer["unknown"], answer["restored_unix_s"]) == (["never/ü"], 0)
        assert answer["id_retention_s"] == 20
        await asyncio.sleep(200)
        assert "removed" in (await api.ok("unbound read", ROUTE, IDS))["unknown"]


@virtually
async def test_a_paused_cluster_dates_its_backup_and_stays_paused() -> None:
    async with World() as world:
        await world.client.submit(saga("finished"))
        await world.finished("finished")
        await pause(world.living.coordinator)
        await asyncio.sleep(100)
        before = dict(world.disk.items)
        answer = await Api(world).ok("unbound read", ROUTE, IDS)
        assert answer["restored_unix_s"] == answer["now_unix_s"]
        assert 90 < answer["now_unix_s"] - answer["lost_since_unix_s"] < 110
        assert world.disk.items == before


@virtually
async def test_bound_tokens_and_bad_lists_are_refused() -> None:
    async with World() as world:
        assert (await Api(world).ask("shop operate", ROUTE, IDS)).status == 403
        for ids in ["a"] * 1_001, "a", [1]:
            assert (await Api(world).ask("unbound read", ROUTE, {"ids": ids})).status == 400
