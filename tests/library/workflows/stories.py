"""Asks a coordinator for the history of a workflow."""

from tests.library.workflows.world import World
from tests.support.coordinator.guarded import Api


async def get(world: World, path: str):
    return await Api(world.cluster).ok("unbound read", f"GET {path}")


async def story(world: World, query: str = "", gid: str = "1") -> dict:
    return await get(world, f"/v1/transactions/{gid}/story{query}")
