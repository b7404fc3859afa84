"""A client lists the workflows of its service."""

import asyncio

import pytest

from coordinator.storage import queries
from quorumlog import Refused, Run, SyncWorkflowClient, WorkflowClient, Workflows
from quorumlog.testing import run_once
from tests.library.workflows.clients import connected, serving
from tests.library.workflows.world import World, virtually


async def order(run: Run, end: str) -> None:
    await run.step(lambda: None, undo=lambda: asyncio.sleep(500 if end == "undoing" else 0))
    if end in ("refused", "undoing"):
        raise Refused("no")
    if end == "bug":
        raise KeyError(end)
    if end == "waiting":
        await run.event("go")


async def invoice(run: Run) -> None: ...


async def ids(client: WorkflowClient, **conditions) -> list[str]:
    return [each.id for each in (await client.list(**conditions)).workflows]


@virtually
async def test_by_status_function_and_tag(world: World) -> None:
    async with connected(world) as shop, connected(world, "bank") as bank, serving(world, order, invoice):
        for end in ("done", "refused", "undoing", "bug", "waiting"):
            await shop.start(order, end, end, tags=["guest=7"] if end in ("done", "bug") else [])
            await asyncio.sleep(1)
        await shop.run(invoice, "invoice", tags=["guest=7", "paid"])
        await bank.start(order, "foreign", "done", tags=["guest=7"])
        page = await shop.list()
        assert [each.id for each in page.workflows] == [
            "invoice",
            "waiting",
            "bug",
            "undoing",
            "refused",
            "done",
        ]
        assert page.workflows[0][1:] == ("invoice", "succeeded", ["guest=7", "paid"]) and not page.cursor
        for each in page.workflows:
            assert each.status == await shop.status(each.id)
            assert await ids(shop, status=each.status) == [
                w.id for w in page.workflows if w.status == each.status
            ]
        assert await ids(shop, tag="guest=7", function="order") == ["bug", "done"]
        assert await ids(shop, tag="guest=7", status="succeeded") == ["invoice", "done"]
        assert await ids(shop, tag="order") == await ids(shop, status="stopped") == []


@virtually
async def test_pages_are_full_although_a_search_is_bounded(world: World, monkeypatch) -> None:
    monkeypatch.setattr(queries, "SKIPPED_MAX", 1)
    async with connected(world) as shop, serving(world, order):
        for number in range(12):
            await shop.start(order, str(number), "bug" if number % 3 else "waiting")
            await asyncio.sleep(0.1)
        first = await shop.list(status="running", limit=3)
        await shop.start(order, "later", "waiting")
        second = await shop.list(status="running", limit=3, cursor=first.cursor)
        assert [[each.id for each in page.workflows] for page in (first, second)] == [["9", "6", "3"], ["0"]]
        assert not second.cursor


@pytest.mark.parametrize("conditions", [{"status": "failed"}, {"limit": 0}, {"limit": 1_001}])
def test_invalid_conditions(url: str, conditions: dict) -> None:
    with SyncWorkflowClient("shop", url) as shop, pytest.raises(ValueError, match="must be"):
        shop.list(**conditions)


def test_without_asyncio(url: str) -> None:
    with SyncWorkflowClient("desk", url) as desk:
        desk.start("order", "listed", workflow_tags=["guest=7"])
        assert desk.list(tag="guest=7").workflows[0][:3] == ("listed", "order", "running")


def test_in_the_test_kit() -> None:
    flows, shop = Workflows("shop"), WorkflowClient("shop")
    child = flows.workflow(invoice)

    async def read_pages() -> list[str]:
        first = await shop.list(function="invoice", limit=2)
        return [each.id for each in first.workflows] + await ids(shop, tag="a", cursor=first.cursor)

    @flows.workflow
    async def month(run: Run) -> list[str]:
        for name in "abc":
            await child.run(name, tags=[name])
        return await run.step(read_pages)

    assert run_once(month) == ["c", "b", "a"]
