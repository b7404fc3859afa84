"""The API with tokens, in front of a real coordinator on virtual time. It uses no sockets."""

import json
from hashlib import sha256
from typing import NamedTuple

from coordinator.api.access import Role, Token
from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, build_server
from coordinator.api.messages import Request
from coordinator.errors import CoordinatorError
from coordinator.scope import UNBOUND, Scope
from tests.support.coordinator.world import World

SCOPES = {
    "unbound": UNBOUND,
    "shop": Scope("shop"),
    "billing": Scope("billing"),
    "migrating": Scope("billing", reaches_unowned=True),
    "joining": Scope("billing", joins=frozenset({"shop"})),
}
TOKENS = {
    f"{scope} {role}": Token(
        sha256(f"secret {scope} {role}".encode()).digest(),
        frozenset({role}),
        f"{scope} {role}",
        SCOPES[scope],
    )
    for scope in SCOPES
    for role in Role
}
"""By their names, such as `shop submit`."""


class Answer(NamedTuple):
    status: int
    text: str

    @property
    def json(self):
        return json.loads(self.text)


class Api:
    def __init__(self, world: World) -> None:
        self.tokens = [*TOKENS.values()]
        settings = Settings(check_url=lambda url: None, tokens=self.tokens)
        self._server = build_server(world.living.coordinator, settings)

    async def ask(self, token: str, line: str, body: object = None) -> Answer:
        """Send a request such as `GET /path?query`. `token` is a name in `TOKENS`."""
        method, url = line.split(" ", 1)
        path, _, query = url.partition("?")
        headers = {"authorization": f"Bearer secret {token}"} if token else {}
        request = Request(
            method, path, query, headers, body=b"" if body is None else json.dumps(body).encode()
        )
        try:
            response = await self._server.begin(request)(request)
        except CoordinatorError as error:
            response = answer_error(error, request)
        content = response.body
        if not isinstance(content, bytes):
            content = b"".join([piece async for piece in content])
        return Answer(response.status, content.decode())

    async def ok(self, token: str, line: str, body: object = None):
        answer = await self.ask(token, line, body)
        assert answer.status == 200, answer
        return answer.json

    async def work(self, token: str, route: str, service: str, **body: object) -> Answer:
        """Send a request of a worker."""
        return await self.ask(
            token, f"POST /v1/workflows/{route}", {"service": service, "process": "p", **body}
        )

    async def command(self, token: str, service: str, **command: object) -> dict:
        return (await self.work(token, "batch", service, commands=[command])).json["answers"][0]
