"""Members are killed, paused, cut off and left behind under load.

No acknowledged write may be lost, and no answer may be wrong.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

import pytest

from quorumlog_cli.history.rpc import Rpc
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import LocalCluster, started
from tests.support.cluster.cuts import apart
from tests.support.cluster.judge import verify
from tests.support.cluster.lagging_member import INSTALLED, SMALL_LOG, Output, wait_cut
from tests.support.cluster.links import FAULT_INJECTION, cut, heal
from tests.support.cluster.workload import BulkyLoad, Workload

pytestmark = pytest.mark.ours

Fault = Callable[[LocalCluster, Workload], Awaitable[None]]
LOAD = 20
"""The number of acknowledged writes during and after each fault."""


async def the_leader_is_killed(cluster: LocalCluster, load: Workload) -> None:
    leader = await cluster.leader()
    cluster.kill(leader)
    await load.wait_acknowledged(LOAD)
    cluster.start(leader)


async def the_leader_sleeps_until_it_is_replaced(cluster: LocalCluster, load: Workload) -> None:
    leader = await cluster.leader()
    cluster.pause(leader)
    await load.wait_acknowledged(LOAD)
    cluster.resume(leader)


async def the_leader_is_cut_off(cluster: LocalCluster, load: Workload) -> None:
    leader = await cluster.leader()
    await cut(cluster, apart([[leader], cluster.others(leader)]))
    await load.wait_acknowledged(LOAD)
    await heal(cluster)


async def a_follower_is_left_behind(cluster: LocalCluster, load: Workload) -> None:
    """The logs of the others no longer contain its next entry, so it needs a snapshot."""
    follower = (await cluster.leader() + 1) % 3
    cluster.kill(follower)
    await wait_cut([cluster.members[index] for index in cluster.others(follower)])
    said = Output(cluster.members[follower])
    cluster.start(follower)
    await said.wait(INSTALLED)


async def each_is_stopped_in_turn(cluster: LocalCluster, load: Workload) -> None:
    for index in range(3):
        assert await cluster.stop(index) == 0
        cluster.start(index)
        await cluster.wait_healthy([index])


async def all_are_killed_at_once(cluster: LocalCluster, load: Workload) -> None:
    cluster.kill(0, 1, 2)
    cluster.start()


@pytest.mark.parametrize(
    "faults",
    [
        (the_leader_is_killed, the_leader_is_cut_off, a_follower_is_left_behind),
        pytest.param(
            (the_leader_sleeps_until_it_is_replaced, each_is_stopped_in_turn, all_are_killed_at_once),
            marks=pytest.mark.slow,
        ),
    ],
    ids=["one of each kind", "the others"],
)
async def test_no_fault_loses_a_write_or_makes_an_answer_wrong(
    make_cluster: MakeCluster, faults: Sequence[Fault]
) -> None:
    cluster = await started(make_cluster(extra_args=(*SMALL_LOG, *FAULT_INJECTION)))
    async with BulkyLoad(cluster, clients=3, timeout_s=1.5) as load:
        for fault in faults:
            await fault(cluster, load)
            await cluster.wait_healthy()
            await load.wait_acknowledged(LOAD)
    await verify(cluster, load.history)


LONG_LOAD = 150
"""The number of acknowledged writes before and after each fault."""
LATE = 12
"""The number of reads, and of writes, that are sent to a paused leader."""


@pytest.mark.slow
async def test_kill_of_a_follower_under_load(make_cluster: MakeCluster) -> None:
    # A leader with a slow log transfers its role after an election timeout. That is not the subject here.
    cluster = await started(make_cluster(election_ms=4000))
    async with Workload(cluster, seed=2) as load:
        await load.wait_acknowledged(LONG_LOAD)
        leader = await cluster.leader()
        follower = (leader + 1) % 3
        cluster.kill(follower)
        await load.wait_acknowledged(LONG_LOAD)
        assert await cluster.leader() == leader, "the leader changed although only a follower died"
        cluster.start(follower)
        await cluster.wait_healthy([follower])
        await load.wait_acknowledged(LONG_LOAD)
    await verify(cluster, load.history)


@pytest.mark.slow
async def test_pause_of_the_leader_beyond_the_election_timeout(make_cluster: MakeCluster) -> None:
    """A leader that was replaced while it was paused must not answer a read from its old state (etcd
    #20418).

    Reads and writes sent during the pause wait in its socket. It sees them first when it continues, after
    its successor has acknowledged other writes. The reads must include those writes (known bug 37). For its
    own writes, the answer is the truth or an unknown outcome.
    """
    cluster = await started(make_cluster())
    async with Workload(cluster, seed=4) as load:
        for _ in range(3):
            await load.wait_acknowledged(LONG_LOAD)
            leader = await cluster.leader()
            async with contextlib.AsyncExitStack() as stack:
                sleeper = cluster.members[leader].endpoint
                rpcs = [await stack.enter_async_context(Rpc(sleeper)) for _ in range(2 * LATE)]
                for rpc in rpcs:
                    assert await rpc.is_connected(10.0)
                cluster.pause(leader)
                successor = await cluster.leader(among=[i for i in range(3) if i != leader])
                assert successor != leader
                await load.wait_acknowledged(LONG_LOAD)
                calls = [asyncio.create_task(load.read(rpc, leader)) for rpc in rpcs[:LATE]]
                calls += [asyncio.create_task(load.write(rpc, leader)) for rpc in rpcs[LATE:]]
                # All reads were sent before any of these writes.
                await load.wait_acknowledged(10)
                cluster.resume(leader)
                await asyncio.gather(*calls)
            await cluster.wait_healthy([leader])
    await verify(cluster, load.history)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 5])
async def test_clusters_of_other_sizes_survive_kills(make_cluster: MakeCluster, size: int) -> None:
    cluster = await started(make_cluster(size=size))
    async with Workload(cluster, seed=5, timeout_s=1.0) as load:
        await load.wait_acknowledged(LONG_LOAD)
        leader = await cluster.leader()
        victims = [leader] if size == 1 else [leader, (leader + 1) % size]
        cluster.kill(*victims)
        if size > 1:
            await load.wait_acknowledged(LONG_LOAD)
        cluster.start(*victims)
        await cluster.wait_healthy()
        await load.wait_acknowledged(LONG_LOAD)
    await verify(cluster, load.history)
