"""Counts the sequential rounds of writes and transactions, on a store that holds each answer for one round.

Time is virtual, so a duration divided by that of a round is such a count.
"""

import asyncio
import json
from collections import Counter
from itertools import count
from random import Random
from statistics import mean
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coordinator.storage.etcd.kv import EtcdKV
from coordinator.storage.kv import Write
from coordinator.storage.store_kv import StoreKV
from kvstore.client import TxnResult
from kvstore.pb.rpc_pb2 import TxnResponse
from quorumlog._protocol.pacing import IN_FLIGHT_BATCHES_MAX, RECENT_ROUNDS
from quorumlog.http import Reply
from quorumlog.workflows.journal.connection import Connection
from tests.library.workflows.world import World, running
from tests.support.coordinator.world import saga, tcc, tcc_branch, virtually

NEAR_S, FAR_S = 0.002, 0.032
NESTED = Mock(TxnResult, succeeded=True)


def now_s() -> float:
    return asyncio.get_running_loop().time()


class HeldStore:
    """Plays the log, etcd or the coordinator. Writes take turns at one CPU, and then cross the network."""

    command_kinds = ()
    ack_wait_s = 0.0

    def __init__(self, round_s: float, work_s: float = 0.0) -> None:
        self.round_s, self.work_s = round_s, work_s
        self.batches: Counter[float] = Counter()
        """The number of writes that arrived at each time."""
        self._busy_until_s = 0.0

    async def _hold(self, writes: int, answer):
        self.batches[now_s()] += writes
        self._busy_until_s = max(self._busy_until_s, now_s()) + writes * self.work_s
        await asyncio.sleep(0)  # writes that arrive together are answered together
        return await asyncio.sleep(self._busy_until_s - now_s() + self.round_s, answer)

    def propose_nowait(self, command: bytes, *, patience_s: float, **_) -> asyncio.Future:
        self.patience_s = patience_s
        return asyncio.ensure_future(self._hold(1, TxnResponse(succeeded=True)))

    async def txn(self, txn, **_):
        writes, header = len(txn.success) - 1, SimpleNamespace(revision=0)
        return await self._hold(writes, SimpleNamespace(header=header, responses=[NESTED] * writes))

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        writes = len(json.loads(body)["commands"])
        return await self._hold(writes, Reply(200, json.dumps({"answers": [{"is": "appended"}] * writes})))


def member(store: HeldStore):
    kv = StoreKV(SimpleNamespace(write_if_full=lambda: None), store)
    return lambda: kv.write(Write())


def on_etcd(store: HeldStore):
    kv = EtcdKV(store)
    kv.close()  # nothing is read
    store.sender = asyncio.create_task(kv._send_all(asyncio.get_running_loop()))
    return lambda: kv.write(Write())


def worker(store: HeldStore):
    connection, numbers = Connection(store, "shop"), count()
    return lambda: connection.command(f"g{next(numbers)}", {"do": "append"})


each_sender = pytest.mark.parametrize("sender", [member, on_etcd, worker])


async def durations_s(work, callers: int, times: int, pause_s: float) -> list[float]:
    """Let each caller repeat `work`, after random pauses of up to `pause_s`."""
    random, found = Random(1), []

    async def call() -> None:
        for _ in range(times):
            await asyncio.sleep(random.random() * pause_s)
            began_s = now_s()
            await work()
            found.append(now_s() - began_s)

    await asyncio.gather(*(call() for _ in range(callers)))
    return found


@pytest.mark.sampled(cases=5)
@each_sender
@pytest.mark.parametrize("round_s", [0.016, FAR_S, 0.3])
@virtually
async def test_a_write_takes_one_round_whatever_is_in_flight(sender, round_s: float) -> None:
    write = sender(HeldStore(round_s))
    await write()
    assert max(await durations_s(write, 16, 4, round_s)) / round_s < 1.3


@each_sender
@virtually
async def test_that_also_holds_after_the_leader_has_moved_away(sender) -> None:
    write = sender(store := HeldStore(NEAR_S))
    await write()
    store.round_s = 0.08
    await durations_s(write, 8, RECENT_ROUNDS, 0.08)
    assert max(await durations_s(write, 8, 4, 0.08)) / 0.08 < 1.3


@pytest.mark.sampled(cases=1)
@each_sender
@pytest.mark.parametrize(("round_s", "work_s"), [(NEAR_S, 0.0015), (FAR_S, 0.0015), (NEAR_S, 0.006)])
@virtually
async def test_batches_stay_large_if_the_cpu_is_the_limit(sender, round_s: float, work_s: float) -> None:
    write = sender(store := HeldStore(round_s, work_s))
    await write()
    await durations_s(write, 120, 8, 0.02)
    assert mean(size for at_s, size in store.batches.items() if 0.5 < at_s / now_s() < 0.8) >= 25


@pytest.mark.parametrize(("round_s", "is_patient"), [(NEAR_S, True), (FAR_S, False)])
@virtually
async def test_only_members_that_are_close_wait_for_each_other(round_s: float, is_patient: bool) -> None:
    write = member(store := HeldStore(round_s, work_s=0.0015))
    await write()
    await durations_s(write, 10, 2 * RECENT_ROUNDS, 0)
    assert bool(store.patience_s) == is_patient


@each_sender
@virtually
async def test_a_stall_fills_the_pipeline_only_to_its_limit(sender) -> None:
    write = sender(store := HeldStore(FAR_S))
    await write()
    store.round_s = 3.0
    store.batches.clear()
    writing = asyncio.create_task(durations_s(write, 100, 1, 0.15))
    await asyncio.sleep(0.15)  # later, a store gives the batches up for lost, and sends another
    assert len(store.batches) == IN_FLIGHT_BATCHES_MAX
    await writing


@virtually
async def test_the_commands_of_one_workflow_still_take_turns() -> None:
    connection, answered = Connection(HeldStore(FAR_S), "shop"), []
    for number in range(4):
        last = connection.command("g", {"do": "append"})
        last.add_done_callback(lambda _, number=number: answered.append((number, round(now_s() / FAR_S))))
    await last
    assert answered == [(0, 1), (1, 2), (2, 3), (3, 4)]


async def run_saga(coordinator, flow, gid: str) -> None:
    await coordinator.submit(saga(gid))
    assert (await coordinator.wait(gid, 10)).status == "succeed"


async def run_tcc(coordinator, flow, gid: str) -> None:
    await coordinator.prepare(tcc(gid))
    await asyncio.gather(*(coordinator.register(gid, "tcc", tcc_branch(number)) for number in range(1, 5)))
    await coordinator.submit(tcc(gid))


async def run_workflow(coordinator, flow, gid: str) -> None:
    await flow.run(gid)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("transact", "rounds"), [(run_saga, 2), (run_tcc, 3), (run_workflow, 5)])
@virtually
async def test_sixteen_transactions_take_no_more_rounds_than_one(transact, rounds: int) -> None:
    async def step(number: int) -> None:
        await asyncio.sleep(0.001)

    async def three_steps(run) -> None:
        for number in range(3):
            await run.step(step, number)

    async def write(changes: Write) -> int | None:
        await replicate()
        return world.cluster.disk.write(changes)

    def run_one():
        return transact(world.coordinator, flow, f"g{next(numbers)}")

    world, replicate, numbers = World(), member(HeldStore(FAR_S)), count()
    async with running(world, three_steps) as flow:
        world.node.write, world.cluster.participants.takes_s = write, 0.001
        await run_one()
        assert rounds <= mean(await durations_s(run_one, 16, 2, 0.1)) / FAR_S < 1.2 * rounds
