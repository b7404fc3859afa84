"""Who may run a workflow, and what is kept of it."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from coordinator.errors import Conflict, IdTaken, NotFound, Replaced
from coordinator.models.workflow import NEVER
from coordinator.storage import keys, workflows
from coordinator.storage.digests import digest
from coordinator.storage.workflows import Outcome, Run
from coordinator.transaction import Branch, CallKey, CallStatus, Options, Result, Status, Transaction
from coordinator.workflows import Busy, Claim, Ended, Whereabouts
from tests.coordinator.world import RETENTION_S, World, virtually

PATIENCE_MS = 5_000
DONE = Outcome("step", "take", CallStatus.SUCCEED, "3", 1, 2, process="p1")
FIRST = CallKey("01", "action")


def order(gid: str = "g", arguments: str = "[]") -> Transaction:
    found = Transaction(gid, "workflow", Status.SUBMITTED, 0, 0, custom_data=arguments, tags=("order",))
    found.digest = digest(found)
    return found


async def renew(world: World, *processes: str) -> list[list[str]]:
    """Send a heartbeat for each of these workers, and return what each may take over."""
    return [(await world.client.workflows.renew("shop", each, PATIENCE_MS, ())).free for each in processes]


async def begin(world: World, process: str = "p1", **request) -> Claim | Ended | Busy:
    return await world.client.workflows.begin(order(**request), "shop", process)


@virtually
async def test_a_worker_owns_the_workflow_that_it_began() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        claim = await begin(world)
        assert (claim.start, claim.steps) == (1, ())
        assert (await begin(world)).revision == claim.revision, "the request was retried"
        assert await begin(world, "p2") == Busy()
        with pytest.raises(IdTaken):
            await begin(world, "p2", arguments="[1]")
        assert await renew(world, "p1", "p2") == [[], []]


@virtually
async def test_a_workflow_is_free_when_its_worker_times_out_or_leaves() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        first = await begin(world)
        await world.client.workflows.store("g", "shop", first.revision, FIRST, DONE)
        await asyncio.sleep(4)
        assert await renew(world, "p2") == [[]]
        await asyncio.sleep(3)
        assert await renew(world, "p2") == [["g"]]
        second = await world.client.workflows.claim("g", "shop", "p2")
        assert (second.start, [step.outcome for step in second.steps]) == (2, [DONE])
        await world.client.workflows.leave("shop", "p2")
        assert await renew(world, "p3") == [["g"]]


@virtually
async def test_a_worker_that_was_replaced_can_store_nothing() -> None:
    async with World(3) as world:
        first = await begin(world)  # it never sent a heartbeat
        second = await begin(world, "p2")
        shop = world.client.workflows
        for write in (
            shop.store("g", "shop", first.revision, FIRST, DONE),
            shop.end("g", "shop", first.revision, Status.SUCCEED, "1"),
            shop.report("g", "shop", first.revision, "broken", "here"),
        ):
            with pytest.raises(Replaced):
                await write
        assert await shop.store("g", "shop", second.revision, FIRST, DONE)


@virtually
async def test_a_retried_request_stores_nothing_twice() -> None:
    async with World(3) as world:
        claim, shop = await begin(world), world.client.workflows
        first = await shop.store("g", "shop", claim.revision, FIRST, DONE)
        assert await shop.store("g", "shop", claim.revision, FIRST, DONE) == first
        await shop.end("g", "shop", claim.revision, Status.SUCCEED, "7")
        with pytest.raises(Replaced):
            await shop.end("g", "shop", claim.revision, Status.SUCCEED, "7")
        ended = await begin(world)
        assert (ended.transaction.status, ended.result) == (Status.SUCCEED, "7")


@virtually
async def test_a_worker_that_cannot_resume_a_workflow_leaves_it_to_others() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        claim = await begin(world)
        await world.client.workflows.report("g", "shop", claim.revision, "changed", "here")
        assert (await world.client.get("g")).attention() == "changed"
        assert await begin(world) == Busy("changed")
        assert await renew(world, "p1", "p2") == [[], ["g"]]
        claim = await begin(world, "p2")
        await world.client.workflows.report("g", "shop", claim.revision, "no JSON", "everywhere")
        assert await renew(world, "p1", "p2", "p3") == [[], [], []]
        assert world.client.workflows.whereabouts("g") == Whereabouts("shop", "", "operator")
        await world.client.retry("g", "ada")
        assert (await world.client.get("g")).attention() == ""
        assert await renew(world, "p1", "p2") == [["g"], ["g"]]


@virtually
async def test_workflows_beyond_a_limit_wait_for_their_turn() -> None:
    limits = Run("", 0, queue="order", at_once=2, per_minute=3)
    async with World(3) as world:
        nodes = [node.coordinator.workflows for node in world.nodes]
        await renew(world, "p1", "p2")

        async def begin_all(gids: str) -> list[str]:
            found = [
                nodes[number % 3].begin(order(gid), "shop", f"p{number % 2 + 1}", limits)
                for number, gid in enumerate(gids)
            ]
            claims = await asyncio.gather(*found)
            return [gid for gid, claim in zip(gids, claims, strict=True) if isinstance(claim, Claim)]

        first = await begin_all("abcdef")
        assert len(first) == 2
        assert await renew(world, "p1", "p2") == [[], []]
        assert {nodes[0].whereabouts(gid).waits_for for gid in "abcdef" if gid not in first} == {"turn"}
        await asyncio.sleep(4)
        await renew(world, "p2")
        await asyncio.sleep(4)  # p1 is silent, and its workflow keeps its concurrency slot
        [free] = await renew(world, "p2")
        assert len(free) == 1 and free[0] in first
        for gid in first:
            claim = await nodes[0].claim(gid, "shop", "p2")
            await nodes[0].end(gid, "shop", claim.revision, Status.SUCCEED, "1")
        [free] = await renew(world, "p2")
        assert len(free) == 1, "the third in this minute"
        assert isinstance(await nodes[1].claim(free[0], "shop", "p2"), Claim)
        assert await renew(world, "p2") == [[]]
        for _ in range(14):
            await asyncio.sleep(4)
            [free] = await renew(world, "p2")
        assert len(free) == 1, "there is one slot beside the third"


@pytest.mark.parametrize(("action", "status"), [("roll_back", Status.ABORTING), ("stop", Status.FAILED)])
@virtually
async def test_an_operator_takes_it_away(action: str, status: Status) -> None:
    async with World(3) as world:
        await renew(world, "p1")
        claim = await begin(world)
        await getattr(world.client, action)("g", "ada")
        with pytest.raises(Replaced):
            await world.client.workflows.store("g", "shop", claim.revision, FIRST, DONE)
        assert await renew(world, "p1") == [["g"] if status is Status.ABORTING else []]
        assert (await begin(world)).transaction.status is status


@virtually
async def test_the_result_stays_as_long_as_the_id() -> None:
    async with World(1) as world:
        claim = await begin(world)
        await world.client.workflows.store("g", "shop", claim.revision, FIRST, DONE)
        await world.client.workflows.end("g", "shop", claim.revision, Status.SUCCEED, "7")
        await asyncio.sleep(RETENTION_S + 60)
        assert [key for key in world.disk.items if "/g/g/" in key] == [keys.state_key("g")]
        assert (await begin(world)).result == "7"
        with pytest.raises(IdTaken):
            await begin(world, arguments="[1]")


@virtually
async def test_a_workflow_costs_the_executor_nothing() -> None:
    async with World(3) as world:
        await begin(world)
        await asyncio.sleep(10)
        queues = [node.coordinator._timers for node in world.nodes]
        assert [timers.next_at() for timers in queues if timers.next_at() is not None] == [NEVER]


@virtually
async def test_a_service_with_a_client_of_dtm_is_called_until_its_workflow_has_ended() -> None:
    async with World(3) as world:
        called = Branch("00", {"transfer": "http://a.example/flows"}, '{"amount": 30}')
        flow = Transaction("g", "workflow", Status.PREPARED, 0, 0, branches=[called])
        await world.client.prepare(flow)
        await asyncio.sleep(30)
        assert not world.participants.calls
        world.participants.answers["transfer"] = [Result.TIMEOUT, Result.DONE]
        await asyncio.sleep(40)
        assert world.participants.count("g")["00/transfer"] >= 3
        assert world.participants.payloads["00/transfer"] == '{"amount": 30}'
        await world.client.workflows.dtm.submit("g", Status.SUCCEED, "")
        made = len(world.participants.calls)
        await asyncio.sleep(100)
        assert len(world.participants.calls) == made


@virtually
async def test_it_is_called_as_often_as_it_asks_for() -> None:
    async with World() as world:
        called = [Branch("00", {"transfer": "http://a.example/flows"})]
        options = Options(retry_interval_s=3)
        await world.client.prepare(
            Transaction("g", "workflow", Status.PREPARED, 0, 0, branches=called, options=options)
        )
        await asyncio.sleep(10)
        assert world.participants.count("g")["00/transfer"] == 3


@virtually
async def test_workers_that_are_gone_are_forgotten() -> None:
    async with World(1) as world:
        await begin(world)
        await renew(world, "p1", "p2")
        await asyncio.sleep(10)
        await renew(world, "p3")
        await begin(world, "p3")  # p1 had it
        await renew(world, "p3")
        kept = [key for key in world.disk.items if "/process/" in key]
        assert kept == [workflows.process_key("shop", "p3")]


@virtually
async def test_a_long_poll_returns_as_soon_as_something_changes() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        await begin(world)
        shop, loop = world.client.workflows, asyncio.get_running_loop()
        began = loop.time()
        first, second = (shop.renew("shop", process, PATIENCE_MS, (), 1.0) for process in ("p1", "p2"))
        first, second = asyncio.create_task(first), asyncio.create_task(second)
        await asyncio.sleep(0.1)
        await shop.send("g", "paid", "3")
        assert (await first).events == [("g", "paid")]
        assert loop.time() - began < 0.3
        assert not any(await second)
        assert await shop.event("g", "shop", "paid") == "3"
        with pytest.raises(Conflict, match="already has an event paid with different data"):
            await shop.send("g", "paid", "4")
        claim = await begin(world)
        await shop.store("g", "shop", claim.revision, FIRST, replace(DONE, kind="event", name="paid"))
        await shop.send("g", "paid", "3")
        assert await shop.event("g", "shop", "paid") is None
        await shop.end("g", "shop", claim.revision, Status.SUCCEED, "7")
        await renew(world, "p1")
        assert not [key for key in world.disk.items if "/event/" in key]


@virtually
async def test_a_new_node_knows_who_runs_what() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        await begin(world)
        node = world.nodes[-1]
        await node.stop()
        await node.start()
        assert await renew(world, "p1", "p2") == [[], []]


@virtually
async def test_other_transactions_are_no_workflows() -> None:
    from tests.coordinator.world import saga

    async with World(1) as world:
        await world.client.submit(saga())
        with pytest.raises(IdTaken):
            await begin(world)
        with pytest.raises((NotFound, IdTaken)):
            await world.client.workflows.claim("none", "shop", "p1")


@virtually
async def test_a_worker_learns_that_another_one_has_its_workflow() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        await begin(world)
        news = world.client.workflows.renew("shop", "p1", PATIENCE_MS, ["g"], own=["g"])
        assert (await news).ended == []
        await world.client.roll_back("g", "alice")
        assert await renew(world, "p1") == [["g"]]
        await world.client.workflows.claim("g", "shop", "p2")
        for own, ended in (["g"], ["g"]), ([], []):  # else it only waits for the result
            news = world.client.workflows.renew("shop", "p1", PATIENCE_MS, ["g"], own=own)
            assert (await news).ended == ended
