"""The tags of a workflow's start."""

import json
import sqlite3
from contextlib import closing
from http.client import HTTPConnection

import pytest

from quorumlog import Run, SyncRun, SyncWorkflowClient, SyncWorkflows, WorkflowClient, outbox
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.world import World, running, virtually

JSON = {"Content-Type": "application/json"}


async def plain(run: Run) -> str:
    return "done"


async def post(run: Run, tags: list[int]) -> list[int]:
    return tags


async def tags_of(world: World, gid: str) -> tuple[str, ...]:
    return (await world.coordinator.get(gid)).tags


@virtually
async def test_the_first_start_gives_the_tags_and_a_retry_may_have_others(world: World) -> None:
    async with running(world, plain) as flow:
        await flow.start("1", tags=["customer=7", "plain", "web"])
        assert await flow.run("1", tags="other") == await flow.run("1") == "done"
        assert await tags_of(world, "1") == ("plain", "customer=7", "web")


@virtually
async def test_a_function_keeps_its_own_argument(world: World) -> None:
    async with connected(world) as shop, serving(world, post):
        for gid, workflow in (("1", post), ("2", "post")):
            assert await shop.run(workflow, gid, tags=[3], workflow_tags=["customer=7"]) == [3]
            assert await tags_of(world, gid) == ("post", "customer=7")


@pytest.mark.parametrize("tags", [[""], ["x" * 65], ["a\n"], [7], [str(n) for n in range(17)]])
def test_invalid_tags_never_reach_the_outbox(tags) -> None:
    with pytest.raises(ValueError, match="tags"):
        WorkflowClient("shop").start_in_transaction(None, plain, "1", tags=tags)


def test_a_search_finds_the_starts_of_every_route(url: str, tmp_path) -> None:
    flows = SyncWorkflows("shop", url)

    @flows.workflow
    def order(run: SyncRun) -> None: ...

    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "db")

    outbox.create_table(connect)
    with flows, SyncWorkflowClient("shop", url) as shop, closing(connect()) as connection:
        order.run("1", tags=["customer=7"])
        order.start("2", tags=["customer=7"])
        shop.start("order", "3", workflow_tags=["customer=7"])
        shop.run(order, "other", tags=["customer=8"])
        shop.start_in_transaction(connection, order, "4", tags=["customer=7"])
        [(payload,)] = connection.execute("SELECT payload FROM quorumlog_outbox")
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=10)) as http:
        http.request("POST", "/v1/workflows/start", payload, JSON)  # as a relay does
        http.getresponse().read()
        http.request("GET", "/v1/transactions?tag=customer%3D7")
        found = json.load(http.getresponse())["transactions"]
    assert sorted(each["gid"] for each in found) == ["1", "2", "3", "4"]
