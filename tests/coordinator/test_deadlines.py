"""A deadline counts from when the cluster accepts the transaction, also at a node that is far behind."""

import asyncio
from collections import deque
from contextlib import suppress

import pytest

from coordinator.errors import Unavailable
from coordinator.storage import workflows
from coordinator.storage.kv import KVUnavailable
from coordinator.transaction import Branch, Options, Result, Status, Transaction
from coordinator.workflows.requests import Start, Worker
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.machine import Append
from quorumlog._protocol.state import Run
from tests.support.coordinator.world import Node, World, message, saga, tcc, virtually, xa

DEADLINE_S = 10


class PartitionedNode(Node):
    """Gets no changes during a partition, and then all of them, gradually. Its requests wait meanwhile."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self._is_connected, self._is_current = asyncio.Event(), asyncio.Event()
        self._is_connected.set()
        self._is_current.set()
        self._missed = deque()

    def follow(self, prefix, receive, ignored=()):
        def deliver(changes):
            if self._is_current.is_set():
                receive(changes)
            else:
                self._missed.append(lambda: receive(changes))

        return super().follow(prefix, deliver, ignored)

    async def partition(self, seconds, catching_up_s):
        self._is_connected.clear()
        self._is_current.clear()
        await asyncio.sleep(seconds)
        self._is_connected.set()
        pause_s = catching_up_s / max(len(self._missed), 1)
        while self._missed:
            self._missed.popleft()()
            await asyncio.sleep(pause_s)
        self._is_current.set()

    async def catch_up(self):
        await within_timeout(self._is_current.wait(), may_be_applied=False)

    async def write(self, write):
        """A write reaches the others once the partition ends, even if its caller has given up."""

        async def arrive():
            await self._is_connected.wait()
            revision = await Node.write(self, write)
            await self._is_current.wait()
            return revision

        return await within_timeout(asyncio.shield(arrive()), may_be_applied=True)


async def within_timeout(awaitable, *, may_be_applied):
    try:
        return await asyncio.wait_for(awaitable, 4)
    except TimeoutError:
        raise KVUnavailable("no leader", may_be_applied=may_be_applied) from None


class Kind:
    """Work with a deadline."""

    async def has_expired(self, world):
        return (await world.client.get("g")).status in (Status.ABORTING, Status.FAILED)


class Saga(Kind):
    async def begin(self, node):
        node.world.participants.answers["action"] = [Result.ONGOING]
        await node.coordinator.submit(saga(timeout_to_fail_s=DEADLINE_S))


class Tcc(Kind):
    async def begin(self, node):
        await node.coordinator.prepare(tcc(timeout_to_fail_s=DEADLINE_S))


class Xa(Kind):
    async def begin(self, node):
        await node.coordinator.prepare(xa(timeout_to_fail_s=DEADLINE_S))


class CheckBack(Kind):
    async def begin(self, node):
        await node.coordinator.prepare(message(timeout_to_fail_s=DEADLINE_S))

    async def has_expired(self, world):
        return bool(world.participants.count("g"))


class DelayedMessage(CheckBack):
    async def begin(self, node):
        await node.coordinator.submit(message(delay_s=DEADLINE_S))


class DtmWorkflow(CheckBack):
    async def begin(self, node):
        options, resume = Options(timeout_to_fail_s=DEADLINE_S), Branch("00", {"pay": "http://a.example/"})
        await node.coordinator.prepare(Transaction("g", "workflow", Status.PREPARED, 0, 0, options, [resume]))


async def until_accepted(request):
    """Retry as the library does."""
    while True:
        with suppress(Unavailable):
            return await request()


async def busy_world_with_node(world):
    await world.client.prepare(tcc("other", timeout_to_fail_s=3600))
    world.nodes.append(node := await PartitionedNode(world, "near").start())
    await asyncio.sleep(2)
    return node


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", [Saga, Tcc, Xa, CheckBack, DelayedMessage, DtmWorkflow])
@pytest.mark.parametrize(
    ("cut_s", "arrives_s", "others_idle"),
    [(25, 0.1, False), (25, 23, False), (25, 25.5, False), (4, 1.1, False), (25, 23, True), (25, 28, True)],
    ids=["as it begins", "at its end", "catching up", "short", "others idle", "after it, others idle"],
)
@virtually
async def test_a_partition_does_not_shorten_a_deadline(kind, cut_s, arrives_s, others_idle):
    async with World(2) as world:
        node, work = await busy_world_with_node(world), kind()
        partition = asyncio.create_task(node.partition(cut_s, catching_up_s=1))
        if others_idle:
            await world.client.abort("other", "tcc", "")
        await asyncio.sleep(arrives_s)
        await until_accepted(lambda: work.begin(node))
        await asyncio.sleep(DEADLINE_S - 0.5)
        assert not await work.has_expired(world)
        await work.begin(node)  # a retry gets no second deadline
        await asyncio.sleep(1.5)
        assert await work.has_expired(world)
        await partition


@virtually
async def test_a_partition_does_not_shorten_the_timer_of_a_workflow():
    async def append(*entries):
        request = Append("w", 1, 0, len(entries), entries)
        return (await node.coordinator.workflows.append("shop", "f", request)).run

    async with World(2) as world:
        node = await busy_world_with_node(world)
        flows = node.coordinator.workflows
        await flows.heartbeats.renew("shop", "w", 60_000)
        await flows.start(Worker("shop", "w"), Start(workflows.new("f", "shop", "nap", "[]"), Run("", 0)))
        partition = asyncio.create_task(node.partition(5, catching_up_s=0))
        await asyncio.sleep(2)
        await append(Entry("timer", id="01", after_ms=DEADLINE_S * 1000))
        await asyncio.sleep(DEADLINE_S - 0.5)
        assert (await append()).timers
        await asyncio.sleep(1)
        assert not (await append()).timers
        await partition


@virtually
async def test_a_node_that_keeps_up_starts_a_deadline_without_a_round_trip():
    async with World(2) as world:
        node = await busy_world_with_node(world)
        node.catch_up = None
        assert await node.coordinator.prepare(tcc())
