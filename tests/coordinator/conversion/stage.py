"""A coordinator in memory, and a worker's view of it and of the service that the programs call."""

import asyncio
import inspect
import json
from contextlib import asynccontextmanager

from coordinator.api.answers import status_of
from coordinator.api.app import api_routes
from coordinator.api.messages import Request
from coordinator.errors import CoordinatorError
from coordinator.testing.cluster import UNIX_MS
from quorumlog.http import Reply
from tests.support.coordinator.serving import SETTINGS
from tests.support.coordinator.world import World

GID = "w"


def now_ms() -> int:
    return round(asyncio.get_running_loop().time() * 1000)


class Stage:
    """`log` has each call as [time, "call", gid, name, step id, op, whether it is refused]."""

    def __init__(self, coordinator) -> None:
        self.coordinator = coordinator
        self.log: list[list] = []
        self.called = asyncio.Event()
        self._handlers = {route.path: route.handler for route in api_routes(coordinator, SETTINGS)}

    async def request(self, route: str, body: dict) -> Reply:
        path = f"/v1/workflows/{route}"
        try:
            response = await self._handlers[path](Request("POST", path, body=json.dumps(body).encode()))
        except CoordinatorError as error:
            return Reply(status_of(error), json.dumps({"error": str(error)}))
        return Reply(200, response.body.decode())

    async def act(self, action: str, event: str = "") -> Reply:
        """Send an event to the workflow, or cancel it."""
        return await self.request(action, {"gid": GID, "event": event, "data": json.dumps(event)})


@asynccontextmanager
async def staged():
    async with World() as world:
        yield Stage(world.living.coordinator)


class Surroundings:
    """The `World` of a worker. Once the worker is dead, its calls never arrive."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self.is_dead = False

    async def unless_dead(self) -> None:
        if self.is_dead:
            await asyncio.Event().wait()

    def unix_ms(self) -> int:
        return UNIX_MS + now_ms()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function):
        result = function()
        return await result if inspect.isawaitable(result) else result

    async def post(self, url: str, params, payload: str, timeout_s: float, headers=None) -> Reply:
        await self.unless_dead()
        name, asked, op = url.rpartition("/")[2], json.loads(payload), params["op"]
        refuses = asked["refuses"] and op == "action"
        self._stage.log.append([now_ms(), "call", params["gid"], name, params["branch_id"], op, refuses])
        self._stage.called.set()
        await asyncio.sleep(asked["tenths"] / 10 if op == "action" else 0.1)
        return Reply(409 if refuses else 200, json.dumps(name))

    def stop_steps(self) -> None:
        pass

    async def close(self) -> None:
        pass
