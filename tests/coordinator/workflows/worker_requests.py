"""The requests of a worker, sent to a coordinator in the same process."""

from coordinator.storage import workflows
from coordinator.workflows.requests import Start, Worker
from coordinator.workflows.responses import Appended, Busy, Claimed, Ended, Hints, Taken
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.machine import Append
from quorumlog._protocol.state import Run
from tests.support.coordinator.world import World

PATIENCE_MS = 5_000
DONE = Entry("done", id="01", type="step", name="take", data="3")
UNLIMITED = Run("", 0)


def order(gid: str = "g", arguments: str = "[]", function: str = "order", limits: Run = UNLIMITED) -> Start:
    return Start(workflows.new(gid, "shop", function, arguments), limits)


async def poll(world: World, process: str, own=(), wait_s: float = 0) -> Hints:
    heartbeats = world.client.workflows.heartbeats
    await heartbeats.renew("shop", process, PATIENCE_MS)
    return await heartbeats.wait_for("shop", lambda known: heartbeats.hints(known, process, own, 100), wait_s)


async def renew(world: World, *processes: str) -> list[list[str]]:
    """Send a heartbeat for each of these workers, and return what each may take over."""
    return [(await poll(world, each)).free for each in processes]


async def begin(world: World, process: str = "p1", **request) -> Claimed | Ended | Busy | Taken:
    await renew(world, process)
    return await world.client.workflows.start(Worker("shop", process), order(**request))


async def claim(world: World, process: str, gid: str = "g") -> Claimed | Ended | Busy:
    return await world.client.workflows.claim(Worker("shop", process), gid)


async def append(
    world: World, claimed: Claimed, number: int = 1, seen: int = 0, **fields
) -> Appended | Ended:
    request = Append(claimed.run.process, claimed.run.starts, seen, number, **fields)
    return await world.client.workflows.append("shop", claimed.transaction.gid, request)
