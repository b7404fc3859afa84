"""Clients, and workers with several functions, for the coordinator of `world.py`."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from quorumlog import WorkflowClient, Workflows
from tests.library.workflows.world import PATIENCE_S, Process, World


@asynccontextmanager
async def connected(world: World, service: str = "shop") -> AsyncIterator[WorkflowClient]:
    """Yield a client. Its attribute `link` is its transport. The world's faults strike only workers."""
    await world.start()
    async with WorkflowClient(service) as client:
        client._transport = client.link = _Link(world, Workflows(service))
        yield client


class _Link(Process):
    async def _happens(self, *names: str, is_request: bool = False) -> None:
        await self._hook(*names)


def serving(world: World, *functions: Callable, service: str = "shop", limits=None, **settings) -> Process:
    """Return a worker with these functions, to be entered with `async with`."""
    flows = Workflows(service, patience_s=PATIENCE_S, **settings)
    for function in functions:
        flows.workflow(**limits or {})(function)
    return Process(world, flows)
