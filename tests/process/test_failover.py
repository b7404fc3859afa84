"""A killed leader is replaced immediately, and nothing else causes an election (ADR 0013).

Only the first member has a short election timeout, and it leads at the beginning. So the others start an
election only if they find that nobody listens at the leader's address. A higher term shows that they did.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import started, wait_until
from tests.support.cluster.peer_proxy import PeerProxy, ProxiedCluster, bad_weather

pytestmark = [pytest.mark.ours, pytest.mark.slow]

STILL_S = 1.0
"""The time during which nothing may happen. It is long enough for all connection attempts and several
doubts."""


async def put(cluster: ProxiedCluster, index: int) -> None:
    """Repeat a write through one member until it is acknowledged."""

    async def written() -> bool:
        with contextlib.suppress(Exception):
            await rpc.put(rpc_pb2.PutRequest(key=b"k"), timeout_s=2.0)
            return True
        return False

    async with Rpc(cluster.members[index].endpoint) as rpc:
        await wait_until(written, f"a write through {cluster.members[index].name}")


@contextlib.asynccontextmanager
async def proxied(directory: Path) -> AsyncIterator[tuple[ProxiedCluster, list[PeerProxy]]]:
    """A cluster whose first member leads, and the proxies in front of its members."""
    with ProxiedCluster(directory) as cluster:
        async with contextlib.AsyncExitStack() as stack:
            proxies = [await stack.enter_async_context(proxy) for proxy in cluster.proxies()]
            await started(cluster)
            assert await cluster.leader() == 0
            await joined(proxies)
            yield cluster, proxies
        cluster.close()
        cluster.remove_data()


async def joined(proxies: list[PeerProxy]) -> None:
    async def whole() -> bool:
        return all({0, 1, 2} - {i} <= set(proxy.carries()) for i, proxy in enumerate(proxies))

    await wait_until(whole, "everyone has dialled everyone")


async def test_a_killed_leader_is_replaced_before_the_election_timeout(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster:
        # The proxy would still accept connections for a dead process.
        for i, member in enumerate(cluster.members):
            member.peer_port = cluster.real_port(i)
        cluster._founders = list(cluster.members)
        await started(cluster)
        leader = 0
        for _ in range(3):
            term = await cluster.term(leader)
            cluster.kill(leader)
            survivors = [i for i in range(3) if i != leader]
            await asyncio.gather(*(put(cluster, i) for i in survivors))
            new = await cluster.leader(among=survivors)
            assert await cluster.term(new) > term
            cluster.start(leader)
            await cluster.wait_healthy()
            assert await cluster.leader() == new, "a member that came back took over"
            leader = new
        cluster.close()
        cluster.remove_data()


async def test_nothing_else_costs_an_election(tmp_path: Path) -> None:
    """One cluster for all cases, because a start takes most of the time."""
    async with proxied(tmp_path) as (cluster, proxies):
        terms = [await cluster.term(i) for i in range(3)]
        assert len(set(terms)) == 1

        async def is_as_before(what: str) -> None:
            await asyncio.gather(*(put(cluster, i) for i in range(3)))
            await joined(proxies)
            assert [await cluster.term(i) for i in range(3)] == terms, what
            assert await cluster.leader() == 0, what

        # The proxy resets connections: first all of the leader, then all of them.
        proxies[0].reset()
        await is_as_before("the leader's connections were reset")

        async def any_is_back() -> bool:
            return any(proxy.carries() for proxy in proxies)

        for _ in range(5):
            await wait_until(any_is_back, "somebody has dialled again")
            assert sum(proxy.reset() for proxy in proxies)
            await asyncio.sleep(STILL_S / 20)
        await is_as_before("all connections were reset, again and again")

        # The followers hear nothing from the leader, and its connection queue is full when they check it.
        proxies[0].fill()
        for proxy in proxies[1:]:
            proxy.close()
        assert sum((proxies[0].reset(), proxies[1].reset(0), proxies[2].reset(0))) == 4
        await asyncio.sleep(STILL_S)
        for proxy in proxies:
            await proxy.open()
        await is_as_before("the leader's listen queue was full")

        # The port of the leader refuses one follower, first while the leader still reaches it, then while
        # not.
        proxies[0].close()
        assert proxies[0].reset(1) == 1
        await asyncio.sleep(STILL_S)
        await proxies[0].open()
        await is_as_before("the leader's port was refused to a follower that heard it")

        seen = cluster.members[1].log_path.stat().st_size
        proxies[0].close()
        proxies[1].close()
        assert proxies[0].reset(1) == proxies[1].reset(0) == 1

        async def doubted() -> bool:
            return b"pre_candidate" in cluster.members[1].log_path.read_bytes()[seen:]

        await wait_until(doubted, "the follower doubts the leader, for it is refused and hears nothing of it")
        await proxies[0].open()
        await proxies[1].open()
        await is_as_before("the leader's port was refused to a follower that heard nothing of it")


async def test_slow_links_and_stopped_followers_cause_no_election(tmp_path: Path) -> None:
    async with proxied(tmp_path) as (cluster, proxies):
        terms = [await cluster.term(i) for i in range(3)]
        for number, proxy in enumerate(proxies):
            proxy.delay_s = bad_weather(random.Random(number))
        for _ in range(5):
            await asyncio.gather(*(put(cluster, i) for i in range(3)))
            await asyncio.sleep(STILL_S / 5)
        for proxy in proxies:
            proxy.delay_s = lambda: 0.0

        # A follower is killed and returns.
        cluster.kill(1)
        await asyncio.gather(put(cluster, 0), put(cluster, 2))
        cluster.start(1)
        await cluster.wait_healthy()
        await joined(proxies)

        # A follower is paused until the others close its connections.
        cluster.pause(2)

        async def given_up() -> bool:
            return not {0, 1} & set(proxies[2].carries())

        await wait_until(given_up, "nobody holds a connection to the paused member")
        await asyncio.gather(put(cluster, 0), put(cluster, 1))
        cluster.resume(2)
        await asyncio.gather(*(put(cluster, i) for i in range(3)))
        await joined(proxies)
        assert [await cluster.term(i) for i in range(3)] == terms
        assert await cluster.leader() == 0
