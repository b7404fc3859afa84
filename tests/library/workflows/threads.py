"""Runs blocking steps in real threads, with a real coordinator."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from quorumlog import Retry, Workflows
from quorumlog.workflows.runtime.environment import RealEnvironment
from tests.library.workflows.world import Process, World

ONCE = Retry(attempts=1)
BRIEF_S = 0.01


@asynccontextmanager
async def with_threads(world: World, function: Callable) -> AsyncIterator:
    """Start the workflow "1" in a worker that has real threads, and yield its function's `Workflow`."""
    flows, real = Workflows("shop"), RealEnvironment(None)
    workflow, real.close = flows.workflow(function), Process(world, flows).close
    await world.start()
    await flows.open(Process(world, flows), real)
    try:
        async with asyncio.timeout(60):
            await workflow.start("1")
            yield workflow
    finally:
        await flows.close()
        await world.cluster.__aexit__()
