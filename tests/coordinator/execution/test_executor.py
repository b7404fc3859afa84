"""The executor leaves resources for others: participants, tasks of its member, and its successor."""

import asyncio

import pytest

from coordinator.storage.kv import Item
from coordinator.transaction import Result
from tests.support.coordinator.world import Node, World, message, saga, virtually
from tests.support.virtual_loop import run_virtually


class Unsteady(World):
    """Another node leads from event number `change_at` on."""

    change_at = -1

    def happened(self, node: Node, event: str) -> None:
        super().happened(node, event)
        if len(self.events) == self.change_at:
            self.leader = self.nodes[-1]


@pytest.mark.slow
def test_a_participant_gets_all_its_slots_back() -> None:
    """Each call takes a slot of its participant. If an executor loses its epoch, it must return all
    slots. Otherwise, the participant would get fewer calls when this node is the executor again."""

    async def main(change_at: int) -> int:
        async with Unsteady(nodes=2) as world:
            world.change_at = change_at
            await world.client.submit(saga())
            await world.finished("g")
            for node in world.nodes:
                for participant in node.coordinator.state().participants:
                    assert not participant.running, f"{node.name} at event {change_at}"
        return len(world.events)

    events = run_virtually(main(-1))
    for change_at in range(1, events):
        run_virtually(main(change_at))


TRANSACTIONS = 100


@pytest.mark.slow
@virtually
async def test_an_executor_yields_while_it_starts_many_transactions() -> None:
    """The other tasks of its member must run too, above all those for the log."""
    async with World(nodes=2) as world:
        world.leader = None
        for number in range(TRANSACTIONS):
            await world.client.submit(saga(f"g{number}", steps=1))
        executor = world.nodes[0]
        read, turns = executor.get, [0]

        async def count(key: str) -> Item | None:
            if not turns[-1]:
                asyncio.get_running_loop().call_soon(turns.append, 0)
            turns[-1] += 1
            return await read(key)

        executor.get = count
        world.leader = executor
        for number in range(TRANSACTIONS):
            await world.finished(f"g{number}")
    assert sum(turns) >= TRANSACTIONS
    assert max(turns) < 10


@pytest.mark.parametrize("is_killed", [False, True])
@virtually
async def test_a_call_that_ends_after_its_transaction_is_recorded(is_killed: bool) -> None:
    """A transaction may end during a call. The timeline still shows how that call ended."""
    async with World(nodes=2) as world:
        await world.client.prepare(message(timeout_to_fail_s=2))
        await world.until("call begins")
        world.kill_at = "call is done" if is_killed else None
        await world.client.abort("g", "msg", "")
        await asyncio.sleep(60)
        transaction = await world.client.get("g")
        timeline = await world.client.timeline("g")
    assert [attempt.result for attempt in timeline] == [Result.LOST if is_killed else Result.DONE]
    assert not list(transaction.running())
