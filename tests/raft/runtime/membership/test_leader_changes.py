"""Users await changes of the leader."""

import asyncio

from raft import LeaderChange
from raft.core.placement import LeaderReason
from tests.support.raft.cluster import Cluster, until


async def test_a_follower_is_told_of_each_leader_until_it_stops(tmp_path) -> None:
    async with Cluster(tmp_path, election_timeout_ticks=500) as cluster:
        assert await cluster.leader() == 1
        node, seen = cluster.nodes[3], []
        term = node.term

        async def follow() -> None:
            async for change in node.leader_changes():
                seen.append(change)

        following = asyncio.create_task(follow())
        await until(lambda: seen == [LeaderChange(term, 1)], "the present leader")
        await cluster.nodes[1].transfer_leadership(2, timeout_s=60)
        await until(lambda: seen[-1] == LeaderChange(term + 1, 2), "the next one")
        await until(lambda: node.status().leader_reason is LeaderReason.REQUESTED, "the reason")
        await cluster.stop(3)
        await following
        assert len(seen) == len(set(seen))
