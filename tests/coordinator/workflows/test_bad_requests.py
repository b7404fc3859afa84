"""Whatever a worker sends is refused, or stored in a form that operators and nodes can read."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.api.routes import Routes
from coordinator.errors import CoordinatorError
from tests.coordinator.workflows.variants import ODD, variants
from tests.support.coordinator.world import World, virtually

WORKER = {"service": "shop", "process": "p1", "cluster": "c1"}
POLL = WORKER | {"patience_ms": 3_600_000, "wait_ms": 0, "own": [], "awaited": []}
START = {"do": "start", "gid": "g", "function": "order", "arguments": "[[], {}]"}
APPEND = {"do": "append", "gid": "g", "claim": 1, "seen": 0, "number": 1}
STEP = {"id": "01", "type": "step", "name": "take", "origin": "a:b", "undo": "put", "data": "3", "error": ""}
TIMES = {"seen": 0, "began": 1, "ended": 2, "attempts": 1}

COMMANDS = {
    "start": START | {"gid": "new", "fingerprint": "f", "parent": "g", "at_once": 1, "per_minute": 1},
    "claim": {"do": "claim", "gid": "g", "suspect": False},
    "history": {"do": "history", "gid": "g", "offset": 0},
    "cancel_child": {"do": "cancel_child", "gid": "g", "parent": "p"},
    "append": APPEND
    | {"entries": [], "dropped_timers": [], "healthy": True, "attention": "a", "halt": "here"},
    "end": APPEND | {"status": "succeed", "data": "1"},
}
ENTRIES = {
    "done": STEP | TIMES,
    "refused": STEP | {"unsure": 1},
    "undone": STEP,
    "timer": {"id": "01", "after_ms": 0, "deadline": 0},
    "wait": {"id": "01", "name": "paid", "timer": "02"},
}


class Api:
    def __init__(self, world: World) -> None:
        self._world = world
        self._routes = Routes(api_routes(world.living.coordinator, Settings(check_url=lambda url: None)))

    async def ask(self, path: str, body: object = None, query: str = "") -> tuple[int, dict]:
        request = Request("GET" if body is None else "POST", path, query, body=json.dumps(body).encode())
        try:
            response = await self._routes.find(request).handler(request)
        except CoordinatorError as error:
            response = answer_error(error, request)
        assert response.status < 500
        return response.status, json.loads(response.body)

    async def batch(self, *commands: object) -> list[dict]:
        _, found = await self.ask("/v1/workflows/batch", WORKER | {"commands": commands})
        assert all(each["status"] < 500 for each in found["answers"] if each["is"] == "error")
        return found["answers"]

    async def check(self, gid: str) -> None:
        """The workflow can be shown and listed, and its worker goes on."""
        assert (await self.ask(f"/v1/transactions/{gid}"))[0] == 200
        assert (await self.ask("/api/dtmsvr/query", query=f"gid={gid}"))[0] == 200
        for attempt in await self._world.client.timeline(gid):
            datetime.fromtimestamp(attempt.started_unix_ms / 1000, UTC)
        await self.batch(START | {"gid": gid})


async def check_commands(commands: Iterator[dict]) -> None:
    """Send each command to a new workflow."""
    async with World() as world:
        api = Api(world)
        await api.ask("/v1/workflows/poll", POLL)
        for number, command in enumerate(commands):
            gid = f"g{number}"
            await api.batch(START | {"gid": gid})
            await api.ask("/v1/workflows/send", {"gid": gid, "event": "paid"})
            ids = {"g": gid, "new": f"new{number}"}
            await api.batch({key: ids.get(str(value), value) for key, value in command.items()})
            await api.check(gid)
        assert (await api.ask("/v1/transactions"))[0] == 200
        await world.living.stop()
        await world.living.start()
        assert (await api.ask("/v1/workflows/poll", POLL))[0] == 200


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
@virtually
async def test_odd_commands(name: str) -> None:
    await check_commands(variants(COMMANDS[name]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["done", *(pytest.param(kind, marks=pytest.mark.slow) for kind in [*ENTRIES][1:])]
)
@virtually
async def test_odd_entries(kind: str) -> None:
    await check_commands(APPEND | {"entries": [entry]} for entry in variants(ENTRIES[kind] | {"kind": kind}))


@virtually
async def test_odd_requests() -> None:
    async with World() as world:
        api = Api(world)
        for route, valid in ("poll", POLL), ("batch", WORKER | {"commands": [START]}), ("leave", WORKER):
            for body in *variants(valid), *ODD[1:]:
                await api.ask(f"/v1/workflows/{route}", body)
        for route, body in (
            ("poll", POLL | {"own": ["g"] * 2_001}),
            ("poll", POLL | {"functions": {f"f{n}": [0, 0] for n in range(1_001)}}),
            ("poll", POLL | {"functions": {"order": [1_001, 0]}}),
            ("await", WORKER | {"awaited": ["g"] * 2_001}),
            ("batch", WORKER | {"commands": [START] * 501}),
            ("batch", WORKER | {"commands": [START | {"function": "\ud83d"}]}),
        ):
            assert (await api.ask(f"/v1/workflows/{route}", body))[0] == 400


@pytest.mark.parametrize("kind", ["claim", "granted", "fired", "cancel", "retry", "converted"])
@virtually
async def test_a_worker_cannot_append_the_entries_of_the_coordinator(kind: str) -> None:
    async with World() as world:
        api = Api(world)
        await api.ask("/v1/workflows/poll", POLL)
        await api.batch(START)
        refused, other = await api.batch(
            APPEND | {"entries": [STEP | {"kind": kind}]}, START | {"gid": "other"}
        )
        assert (refused["status"], other["is"]) == (400, "claimed")
