"""Transactions that wait for a long-failing participant need attention, even if they have not failed."""

import asyncio

import pytest

from coordinator.participants.protocol import Answer
from coordinator.storage import keys
from coordinator.storage.kv import Item, Write
from coordinator.storage.queries import Query
from coordinator.transaction import Result, Status
from tests.coordinator.storage.records import knowing_attention, one, stored
from tests.support.coordinator.world import Node, World, followed_saga, message, saga_at, virtually


async def urgent(node) -> list[str]:
    found = await node.coordinator.find(Query(needs_attention=True))
    return sorted(transaction.gid for transaction in found.transactions)


@pytest.mark.slow
@virtually
async def test_all_that_wait_for_a_participant_that_fails_for_long_need_attention() -> None:
    async with World(3) as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        gids = sorted(f"g{number}" for number in range(40))
        for gid in gids:
            await world.client.submit(saga_at(gid, "broken"))
        await world.client.submit(message("later", delay_s=3600))
        await asyncio.sleep(240)
        assert [node.coordinator.state().attention for node in world.nodes] == [0, 0, 0]
        found = await world.client.get("g39")
        assert world.client.waits_for(found).address == "http://broken:80/do"
        assert not world.client.attention(found)

        await asyncio.sleep(120)
        late = saga_at("late", "broken")
        await world.client.submit(late)
        await asyncio.sleep(5)
        for node in world.nodes:
            assert await urgent(node) == [*gids, "late"]
            assert node.coordinator.state().attention == 41
        found = await world.client.get("late")
        assert found.attempts == 0
        assert (
            world.client.attention(found) == "http://broken:80/do has been failing for 6 minutes: it says why"
        )

        await world.client.stop("late", "ada")
        world.participants.answers.clear()
        for gid in gids:
            assert (await world.finished(gid)).status is Status.SUCCEED
        await asyncio.sleep(5)
        assert [node.coordinator.state().attention for node in world.nodes] == [0, 0, 0]
        assert await urgent(world.nodes[0]) == []


@pytest.mark.slow
@virtually
async def test_a_participant_that_nobody_needs_any_more_is_forgotten() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        for number in range(10):
            await world.client.submit(saga_at(f"g{number}", "broken"))
        await asyncio.sleep(60)
        assert [each.address for each in world.client.state().participants if each.failing_since_unix_ms]
        for number in range(10):
            await world.client.stop(f"g{number}", "ada")
        await asyncio.sleep(500)
        assert not [each for each in world.client.state().participants if each.failing_since_unix_ms]


@pytest.mark.slow
@virtually
async def test_another_executor_knows_since_when_a_participant_fails() -> None:
    async with World(2) as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        for number in range(10):
            await world.client.submit(saga_at(f"g{number}", "broken"))
        await asyncio.sleep(200)
        [before] = [each for each in world.client.state().participants if each.failing_since_unix_ms]
        world.nodes[0].kill()
        world.leader = world.nodes[1]
        await asyncio.sleep(110)
        [after] = [each for each in world.client.state().participants if each.failing_since_unix_ms]
        assert (after.address, after.failing_since_unix_ms) == (before.address, before.failing_since_unix_ms)
        assert world.client.state().executor[0] == "n2"
        assert len(await urgent(world.nodes[1])) == 10


@virtually
async def test_old_reports_of_participants_do_not_count() -> None:
    async with World() as world:
        world.participants.answers["01/action"] = [Result.BAD_ANSWER]
        for number in range(10):
            await world.client.submit(saga_at(f"g{number}", "broken"))
        await asyncio.sleep(60)
        world.cluster = "copy"  # restored from a backup
        copy = await Node(world, "copy").start()
        assert world.client.state().participants
        assert not copy.coordinator.state().participants
        await copy.stop()

        await world.nodes[0].stop()
        world.cluster = "c1"
        await asyncio.sleep(3600)
        world.participants.takes_s = 2
        world.nodes = [await Node(world, "later").start()]
        world.leader = world.nodes[0]
        await asyncio.sleep(1.5)
        assert not any(each.failing_since_unix_ms for each in world.client.state().participants)


@virtually
async def test_a_transaction_that_ends_during_a_check_is_not_listed() -> None:
    unfinished = {"g0"}
    kv = stored([one(0, "saga", Status.SUBMITTED)])
    get = kv.get

    async def end(key: str) -> Item | None:
        unfinished.clear()
        return await get(key)

    kv.get = end
    async with knowing_attention(kv, unfinished) as attention:
        assert not unfinished and not len(attention)


@pytest.mark.slow
@pytest.mark.parametrize("op", ["action", "then", "msg"])
@virtually
async def test_an_unclear_answer_needs_attention_at_once_and_decides_nothing(op: str) -> None:
    def answer(request) -> Answer:
        usual = clearly(request)
        return Answer(Result.BAD_ANSWER, 200, "?", 1, "", is_unclear=True) if request.op == op else usual

    async with World() as world:
        clearly, world.participants.answer = world.participants.answer, answer
        if op == "msg":
            await world.client.prepare(message(timeout_to_fail_s=1))
        else:
            await world.client.submit(followed_saga(instead="http://a.example/apologize"))
        await asyncio.sleep(5)
        assert await urgent(world.living) == ["g"]
        assert "answer is unclear" in world.client.attention(await world.client.get("g"))
        await asyncio.sleep(100)
        world.participants.answer = clearly
        assert (await world.finished("g")).status is Status.SUCCEED
        assert not {op for *_, op in world.participants.calls} & {"compensate", "instead"}
        assert await urgent(world.living) == []


@virtually
async def test_a_node_that_starts_removes_a_mark_that_an_older_one_has_left() -> None:
    async with World() as world:
        await world.client.submit(saga_at("g", "shop"))
        mark = keys.ATTENTION + keys.position(await world.finished("g"))
        world.disk.write(Write(puts={mark: b""}))
        world.nodes.append(await Node(world, "n2").start())
        await asyncio.sleep(5)
        assert mark not in world.disk.items
