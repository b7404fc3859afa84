"""Who may run a workflow, and what is kept of it."""

import asyncio

import pytest

from coordinator.errors import Conflict, IdTaken, NotFound, Replaced
from coordinator.storage import journals, workflows
from coordinator.storage.kv import Change
from coordinator.transaction import Branch, Options, Result, Status, Transaction
from coordinator.workflows.requests import Worker
from coordinator.workflows.responses import Appended, Busy, Claimed, Ended, Location, Taken
from quorumlog._protocol.state import Run
from tests.coordinator.workflows.worker_requests import (
    DONE,
    append,
    begin,
    claim,
    order,
    poll,
    renew,
)
from tests.support.coordinator.world import RETENTION_S, World, saga, virtually


async def journal(world: World) -> list[str]:
    running = world.client.workflows.index.find("g")
    entries, _ = await journals.read(world.living, "g", 0, running[1].length if running else 100, 10**6)
    return [entry["kind"] for entry in entries]


@virtually
async def test_a_worker_owns_the_workflow_that_it_began() -> None:
    async with World(3) as world:
        claimed = await begin(world)
        assert (claimed.run.starts, claimed.run.length) == (1, 0)
        assert (await begin(world)).revision == claimed.revision, "the request was retried"
        assert await begin(world, "p2") == Busy()
        assert await begin(world, "p2", arguments="[1]") == Taken("[]")
        with pytest.raises(IdTaken):
            await begin(world, "p2", function="refund")
        assert await renew(world, "p1", "p2") == [[], []]


@virtually
async def test_a_workflow_is_free_when_its_worker_times_out_or_leaves() -> None:
    async with World(3) as world:
        await append(world, await begin(world), entries=[DONE])
        await asyncio.sleep(4)
        assert await renew(world, "p2") == [[]]
        await asyncio.sleep(3)
        assert await renew(world, "p2") == [["g"]]
        second = await claim(world, "p2")
        assert (second.run.starts, await journal(world)) == (2, ["done", "claim"])
        await world.client.workflows.heartbeats.release("shop", "p2")
        assert await renew(world, "p3") == [["g"]]


@virtually
async def test_a_worker_that_was_replaced_can_store_nothing() -> None:
    async with World(3) as world:
        first = await begin(world)
        await asyncio.sleep(7)
        second = await begin(world, "p2")
        for fields in {"entries": [DONE]}, {"status": Status.SUCCEED, "text": "1"}, {"halt": "here"}:
            with pytest.raises(Replaced):
                await append(world, first, **fields)
        await append(world, second, entries=[DONE])
        assert await journal(world) == ["claim", "done"]


@virtually
async def test_a_retried_request_stores_nothing_twice() -> None:
    async with World(3) as world:
        claimed = await begin(world)
        await asyncio.gather(*(append(world, claimed, entries=[DONE]) for _ in range(2)))
        assert await journal(world) == ["done"]
        for _ in range(2):
            assert (await append(world, claimed, 2, status=Status.SUCCEED, text="7")).result == "7"
        ended = await begin(world)
        assert (ended.transaction.status, ended.result) == (Status.SUCCEED, "7")


@virtually
async def test_a_worker_that_cannot_resume_a_workflow_leaves_it_to_others() -> None:
    async with World(3) as world:
        await append(world, await begin(world), attention="changed", halt="here")
        assert (await world.client.get("g")).attention() == "changed"
        assert await begin(world) == Busy("changed", needs_attention=True)
        assert await renew(world, "p1", "p2") == [[], ["g"]]
        await append(world, await begin(world, "p2"), attention="no JSON", halt="everywhere")
        assert await renew(world, "p1", "p2", "p3") == [[], [], []]
        assert world.client.workflows.location("g") == Location("shop", "", "operator", state="halted")
        await world.client.retry("g", "ada")
        assert (await world.client.get("g")).attention() == ""
        assert await renew(world, "p1", "p2") == [["g"], ["g"]]


@virtually
async def test_workflows_beyond_a_limit_wait_for_their_turn() -> None:
    limits = Run("", 0, queue="order", at_once=2, per_minute=3)
    async with World(3) as world:
        nodes = [node.coordinator.workflows for node in world.nodes]
        await renew(world, "p1", "p2")
        found = await asyncio.gather(
            *(
                nodes[number % 3].start(Worker("shop", f"p{number % 2 + 1}"), order(gid, limits=limits))
                for number, gid in enumerate("abcdef")
            )
        )
        first = [each.transaction.gid for each in found if isinstance(each, Claimed)]
        assert len(first) == 2
        assert await renew(world, "p1", "p2") == [[], []]
        assert {nodes[0].location(gid).waits_for for gid in "abcdef" if gid not in first} == {"turn"}
        await asyncio.sleep(4)
        await renew(world, "p2")
        await asyncio.sleep(4)  # p1 is silent, and its workflow keeps its concurrency slot
        [free] = await renew(world, "p2")
        assert len(free) == 1 and free[0] in first
        for gid in first:
            await append(world, await claim(world, "p2", gid), status=Status.SUCCEED, text="1")
        [free] = await renew(world, "p2")
        assert len(free) == 1, "the third in this minute"
        assert isinstance(await nodes[1].claim(Worker("shop", "p2"), free[0]), Claimed)
        assert await renew(world, "p2") == [[]]
        for _ in range(14):
            await asyncio.sleep(4)
            [free] = await renew(world, "p2")
        assert len(free) == 1, "there is one slot beside the third"


@virtually
async def test_a_rollback_leaves_the_workflow_with_its_owner() -> None:
    async with World(3) as world:
        claimed = await begin(world)
        await world.client.roll_back("g", "ada")
        assert await renew(world, "p2") == [[]]
        assert (await poll(world, "p1")).changed == ["g"]
        assert isinstance(
            await append(world, claimed, entries=[DONE], status=Status.SUCCEED, text="1"), Appended
        )
        assert await journal(world) == ["cancel", "done"]
        assert (await begin(world)).transaction.status is Status.ABORTING


@virtually
async def test_a_stop_ends_the_claim() -> None:
    async with World(3) as world:
        claimed = await begin(world)
        await world.client.stop("g", "ada")
        assert (await append(world, claimed, entries=[DONE])).transaction.is_stopped
        assert (await journal(world), await renew(world, "p1")) == ([], [[]])
        assert (await begin(world)).transaction.status is Status.FAILED


@pytest.mark.parametrize("delay_ms", [0, 1, 2, 3])
@virtually
async def test_a_cancel_that_races_with_the_first_claim_skips_no_compensation(delay_ms: int) -> None:
    async def claim_later() -> Claimed | Ended | Busy:
        await asyncio.sleep(delay_ms / 1000)
        return await claim(world, "p1")

    async with World(3) as world:
        await renew(world, "p1")
        await world.client.workflows.store.create(order().transaction, "shop", Run("", 0, has_journal=True))
        claiming = asyncio.create_task(claim_later())
        await asyncio.sleep(0.0015)
        await world.nodes[1].coordinator.roll_back("g", "ada")
        is_claimed = isinstance(await claiming, Claimed)
        assert is_claimed == (delay_ms < 2)
        assert (await world.client.get("g")).status is (Status.ABORTING if is_claimed else Status.FAILED)


@virtually
async def test_a_node_whose_index_is_behind_decides_from_the_store() -> None:
    async with World(3) as world:
        claimed, behind = await begin(world), world.nodes[1].coordinator
        await renew(world, "p2")
        behind.workflows.index.receive(Change(workflows.run_key("shop", "g"), None, 0))
        assert await behind.workflows.claim(Worker("shop", "p2"), "g") == Busy()
        await behind.roll_back("g", "ada")
        await append(world, claimed, status=Status.SUCCEED, text="1")
        assert ((await world.client.get("g")).status, await journal(world)) == (Status.ABORTING, ["cancel"])


@pytest.mark.slow
@virtually
async def test_the_result_stays_as_long_as_the_id() -> None:
    async with World(1) as world:
        claimed = await begin(world)
        await world.client.workflows.send("g", "paid", "3")
        await append(world, claimed, entries=[DONE], status=Status.SUCCEED, text="7")
        await asyncio.sleep(RETENTION_S + 60)
        assert not [key for key in world.disk.items if "/g/g/" in key]
        assert (await begin(world)).result == "7"
        with pytest.raises(IdTaken):
            await begin(world, arguments="[1]")


@virtually
async def test_a_workflow_costs_the_executor_nothing() -> None:
    async with World(3) as world:
        await begin(world)
        await asyncio.sleep(10)
        queues = [node.coordinator._timers for node in world.nodes]
        assert [(len(timers), timers.next_at()) for timers in queues] == [(1, None)] * 3


@pytest.mark.slow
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
        first, second = (asyncio.create_task(poll(world, each, wait_s=1)) for each in ("p1", "p2"))
        await asyncio.sleep(0.1)
        await shop.send("g", "paid", "3")
        assert (await first).changed == ["g"]
        assert loop.time() - began < 0.3
        assert not any(await second)
        with pytest.raises(Conflict, match="already has an event paid with different data"):
            await shop.send("g", "paid", "4")
        assert (await poll(world, "p1")).changed == ["g"], "until the worker confirms that it has the entry"
        await append(world, await begin(world), 0, seen=1)
        await shop.send("g", "paid", "3")
        assert not any(await poll(world, "p1"))
        assert await journal(world) == ["event"]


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
    async with World(1) as world:
        await world.client.submit(saga())
        with pytest.raises(IdTaken):
            await begin(world)
        with pytest.raises((NotFound, IdTaken)):
            await claim(world, "p1", "none")


@virtually
async def test_a_worker_learns_that_another_one_has_its_workflow() -> None:
    async with World(3) as world:
        await renew(world, "p1", "p2")
        await begin(world)
        assert not any(await poll(world, "p1", own=["g"]))
        await asyncio.sleep(7)
        await begin(world, "p2")
        assert (await poll(world, "p1", own=["g"])).changed == ["g"]
        assert not any(await poll(world, "p1")), "it only waits for the result"
