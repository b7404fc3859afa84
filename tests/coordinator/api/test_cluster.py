"""What a node shows of its cluster, and of its transactions while it has no majority."""

from __future__ import annotations

import json

import pytest

from coordinator.api import Settings, build_server
from coordinator.api.messages import Request
from coordinator.cluster import AckPolicy, Cluster, Fault, Member
from coordinator.errors import BadRequest, Unavailable
from tests.support.coordinator.world import World, saga, virtually

DEGRADED = Cluster(
    node="n1",
    leader="n2",
    term=7,
    commit_index=1200,
    members=[
        Member(name="n1", role="voter", is_reachable=True, lag_entries=0),
        Member(name="n2", role="leader", is_reachable=True, lag_entries=0),
        Member(name="n3", role="voter", is_reachable=False, lag_entries=31),
    ],
    ack_policy=AckPolicy(state="degraded", replicas=2, rules=[], on_timeout="degrade", is_satisfiable=False),
    faults=[Fault(source="n1", target="n3", is_cut=True, delay_ms=0, loss_percent=0)],
)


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
