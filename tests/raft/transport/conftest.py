"""Members over gRPC, for the tests of this folder."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from raft.core.types import NodeId
from tests.raft.transport.members import GrpcEnd, no_tasks_left
from tests.support.ports import free_ports


@pytest.fixture
def ports() -> dict[NodeId, int]:
    """Free ports for members 1 to 3."""
    return dict(enumerate(free_ports(3), 1))


@pytest.fixture
async def start() -> AsyncIterator[Callable[..., Any]]:
    """start(node_id, ports, ...) makes and starts a GrpcEnd, which the fixture stops."""
    ends: list[GrpcEnd] = []

    async def make(node_id: NodeId, ports: dict[NodeId, int], **changes: Any) -> GrpcEnd:
        end = GrpcEnd(node_id, ports, **changes)
        ends.append(end)
        await end.start()
        return end

    yield make
    for end in ends:
        await end.transport.stop()
    no_tasks_left()
