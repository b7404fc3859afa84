"""What a node shows of its cluster, and of its transactions while it has no majority."""

import json

import pytest

from coordinator.api.app import Settings, build_server
from coordinator.api.messages import Request
from coordinator.cluster import Cluster
from coordinator.errors import BadRequest, Unavailable
from tests.coordinator.samples import DEGRADED
from tests.support.coordinator.world import World, saga, virtually


async def observe() -> Cluster:
    return DEGRADED


async def ask(world: World, line: str, consistency: str = "") -> dict:
    settings = Settings(check_url=lambda url: None, observe_cluster=observe)
    request = Request(*line.split(), headers={"quorumlog-consistency": consistency} if consistency else {})
    response = await build_server(world.living.coordinator, settings).begin(request)(request)
    return json.loads(response.body)


@virtually
async def test_a_node_without_a_majority_shows_what_it_knows_but_only_on_request() -> None:
    async with World() as world:
        await world.living.coordinator.submit(saga("g"))
        await world.finished("g")
        world.living.is_cut_off = True

        assert (await ask(world, "GET /v1/cluster"))["members"][2]["lag_entries"] == 31
        assert (await ask(world, "GET /v1/transactions/g", "serializable"))["status"] == "succeed"
        assert len((await ask(world, "GET /v1/transactions", "serializable"))["transactions"]) == 1
        for consistency in "", "linearizable":
            with pytest.raises(Unavailable):
                await ask(world, "GET /v1/transactions/g", consistency)
        with pytest.raises(Unavailable):  # an action never decides on an old state
            await ask(world, "POST /v1/transactions/g/stop", "serializable")
        with pytest.raises(BadRequest, match="linearizable or serializable"):
            await ask(world, "GET /v1/transactions/g", "stale")
