"""Reading the journals of open workflows writes nothing, and follows a workflow that goes on meanwhile."""

import json

import pytest

from coordinator.storage import workflows
from quorumlog import Rejected, Run
from quorumlog._protocol.holds import ROLLBACK_HELD
from quorumlog.deploy_check.isolation import ReadOnlyTransport, fetch_full_journal, read_page
from quorumlog.workflows.journal.connection import Connection
from tests.library.workflows.world import World, run_for, running, until, virtually
from tests.support.coordinator.without_journal import store_without_journal


class Direct:
    def __init__(self, world: World) -> None:
        self.post = lambda route, body, gid="": world.request(route, body)


def connection_to(world: World) -> Connection:
    return Connection(ReadOnlyTransport(Direct(world)), "shop")


@virtually
async def test_a_workflow_without_a_journal_is_converted_only_in_the_answer(world: World) -> None:
    await world.start()
    await store_without_journal(world.coordinator, workflows.new("old", "shop", "order", "[[], {}]"), [])
    before = world.backup()
    (found,) = (await read_page(connection_to(world)))["workflows"]
    assert (found["function"], [entry["kind"] for entry in found["entries"]]) == ("order", ["converted"])
    assert world.backup() == before


@virtually
async def test_a_journal_that_is_replaced_between_its_pages_is_read_anew(world: World) -> None:
    async def rounds(run: Run, number: int) -> None:
        await run.receive("next")
        if not number:
            await run.continue_as_new(1)

    async with running(world, rounds) as flow:
        connection = connection_to(world)
        await flow.start("1", 0)
        await until(lambda: world.journal("1", "wait"))
        (first,) = (await read_page(connection))["workflows"]
        cut = first | {"length": first["length"] + 1}
        await flow.send_message("1", "next")
        await until(lambda: any(entry["id"] == "g1-01" for entry in world.journal("1", "wait")))
        whole = await fetch_full_journal(connection, cut)
        assert json.loads(whole["arguments"])[0] == [1]
        assert [entry["id"] for entry in whole["entries"] if entry["kind"] == "wait"] == ["g1-01"]
        await flow.send_message("1", "next")
        await flow.result("1")
        assert (await fetch_full_journal(connection, cut))["is"] == "over"


@virtually
async def test_a_hold_after_a_restore_is_no_halt_that_would_excuse_a_wrong_deploy(world: World) -> None:
    async def order(run: Run) -> None:
        await run.receive("approval")

    async with running(world, order) as flow:
        await flow.start("1")
        await until(lambda: world.journal("1", "wait"))
    await world.restore(world.backup())
    await world.cancel("1")
    await run_for(1, world, order)
    assert (await world.attention("1")).startswith(ROLLBACK_HELD)
    (found,) = (await read_page(connection_to(world)))["workflows"]
    assert not found["halted"]


@pytest.mark.parametrize(
    ("route", "command"),
    [("poll", {}), ("send", {}), ("batch", {"do": "claim"}), ("batch", {"do": "result", "parent": "1"})],
)
async def test_a_request_that_writes_is_not_sent(route: str, command: dict) -> None:
    with pytest.raises(Rejected, match="write requests are not allowed"):
        await ReadOnlyTransport(None).post(route, json.dumps({"commands": [command]}))
