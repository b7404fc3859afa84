"""Requests of an operator about the workflow "1"."""

import json

from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.api.routes import Routes
from coordinator.errors import CoordinatorError
from tests.library.workflows.world import World, until


async def request(world: World, method: str, url: str, body: str = "") -> tuple[int, dict]:
    path, _, query = f"/v1/transactions/{url}".partition("?")
    asked = Request(method, path, query, caller="ada", body=body.encode())
    routes = Routes(api_routes(world.coordinator, Settings(check_url=lambda url: None)))
    try:
        response = await routes.find(asked).handler(asked)
    except CoordinatorError as error:
        response = answer_error(error, asked)
    return response.status, json.loads(response.body)


async def act(world: World, action: str, body: str = "") -> dict:
    status, answer = await request(world, "POST", f"1/{action}&reason=why", body)
    assert status == 200, answer
    return answer


async def rerun(world: World, step: str) -> None:
    before = len(world.journal("1", "rewound"))
    await act(world, f"rerun?step={step}")
    await until(lambda: len(world.journal("1", "rewound")) > before)


async def refusal(world: World, action: str, body: str = "") -> str:
    status, answer = await request(world, "POST", f"1/{action}&reason=why", body)
    return f"{status} {answer.get('error')}"
