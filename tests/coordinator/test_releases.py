"""An executor that is too far from this release keeps new work out, but only while it is alive."""

import asyncio
import json

import pytest

from coordinator.api.answers import answer_error
from coordinator.api.messages import Request
from coordinator.errors import IncompatibleNode
from coordinator.releases import ALIVE_S
from coordinator.storage import encoding, keys
from coordinator.storage.kv import Write
from quorumlog._protocol import release
from raft.release import RELEASE
from tests.coordinator.workflows.worker_requests import begin
from tests.support.coordinator.world import Node, World, saga, virtually

OTHER = 7
"""The number of the other executor."""


def send_heartbeat(world: World, **fields: int) -> None:
    """Register the executor "other", and write its heartbeat."""
    registry = encoding.decode(world.disk.items[keys.REGISTRY].value)
    puts = {keys.heartbeat_key(OTHER): encoding.encode({"participants": [], **fields})}
    if [OTHER, "other"] not in registry["executors"]:
        registry["executors"].append([OTHER, "other"])
        puts[keys.REGISTRY] = encoding.encode(registry)
    world.disk.write(Write(puts=puts))


async def live(world: World, seconds: float, **fields: int) -> None:
    for _ in range(round(seconds / 0.4)):
        await asyncio.sleep(0.4)
        send_heartbeat(world, **fields)


async def use_without_packing(world: World) -> None:
    world.may_pack = False
    await world.client.submit(saga("first"))
    await world.finished("first")


def test_the_library_has_the_same_number() -> None:
    assert release.RELEASE == RELEASE


@pytest.mark.parametrize("fields", [{}, {"format": 6}, {"release": RELEASE + 2}])
@virtually
async def test_a_live_one_blocks_new_work_and_packing(fields: dict[str, int]) -> None:
    async with World() as world:
        await use_without_packing(world)
        world.may_pack = True
        await live(world, 4 * ALIVE_S, **fields)
        with pytest.raises(IncompatibleNode, match=r"other runs release.*upgrade them together") as raised:
            await world.client.submit(saga())
        with pytest.raises(IncompatibleNode):
            await begin(world)
        await world.client.submit(saga("first"))  # a retry is still answered
        assert await world.client.get("g") is None and not world.client.kv.packs

        await asyncio.sleep(3 * ALIVE_S)
        await world.client.submit(saga())
        assert world.client.kv.packs
    response = answer_error(raised.value, Request("POST", "/api/dtmsvr/submit"))
    assert (response.status, json.loads(response.body)["applied"]) == (503, "no")


@pytest.mark.parametrize("fields", [{"release": RELEASE - 1}, {"release": RELEASE + 1}])
@virtually
async def test_a_neighbouring_release_blocks_nothing(fields: dict[str, int]) -> None:
    async with World() as world:
        await use_without_packing(world)
        await live(world, 1, **fields)
        await world.client.submit(saga())


@pytest.mark.parametrize("is_replayed", [False, True])
@virtually
async def test_what_a_dead_one_has_left_blocks_nothing(is_replayed: bool) -> None:
    async with World() as world:
        await use_without_packing(world)
        await world.nodes[0].stop()
        send_heartbeat(world)
        world.may_pack, node = True, Node(world, "n2")
        node.is_cut_off = is_replayed
        world.nodes = [await node.start()]
        await asyncio.sleep(0.5)
        if is_replayed:  # from the log, before the node has caught up
            send_heartbeat(world)
            node.is_cut_off = False
        await world.client.submit(saga())
        await asyncio.sleep(2 * ALIVE_S)
        assert world.client.kv.packs
