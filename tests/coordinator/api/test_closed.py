"""Without tokens, the API is no more open than the store."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from coordinator.api.app import api_routes, build_server
from coordinator.api.messages import Request
from coordinator.errors import NoTokenFile
from tests.support.coordinator.guarded import TOKENS
from tests.support.coordinator.serving import SETTINGS
from tests.support.coordinator.world import World, virtually

CLOSED = replace(SETTINGS, store_requires=lambda _: "a login")


@virtually
async def test_only_probes_and_the_files_of_the_page_stay_open() -> None:
    server, admitted = build_server(Mock(), CLOSED), set()
    for method, path, *_ in [*api_routes(Mock(), SETTINGS), ("GET", "/")]:
        try:
            server.begin(Request(method, path, headers={"authorization": "Bearer any"}))
            admitted.add(path)
        except NoTokenFile as error:
            assert "requires a login" in str(error) and "--coordinator-token-file" in str(error)
    assert admitted == {"/", "/api/ping", "/api/dtmsvr/version", "/v1/ready"}


def test_a_token_is_enough() -> None:
    server = build_server(Mock(), replace(CLOSED, tokens=[TOKENS["unbound read"]]))
    server.begin(Request("GET", "/v1/status", headers={"authorization": "Bearer secret unbound read"}))


@pytest.mark.parametrize(("method", "path"), [("GET", "/v1/transactions"), ("POST", "/api/dtmsvr/prepare")])
@virtually
async def test_a_node_that_has_slept_through_auth_enable(method: str, path: str, monkeypatch) -> None:
    async with World() as world:
        coordinator, required = world.living.coordinator, [""]
        catch_up = coordinator.kv.catch_up

        async def learn() -> None:
            required[0] = "a login"
            await catch_up()

        monkeypatch.setattr(coordinator.kv, "catch_up", learn)
        request = Request(method, path, body=b'{"gid": "g", "trans_type": "tcc"}')
        handler = build_server(coordinator, replace(SETTINGS, store_requires=lambda _: required[0])).begin(
            request
        )
        with pytest.raises(NoTokenFile):
            await handler(request)
        assert await coordinator.get("g") is None
