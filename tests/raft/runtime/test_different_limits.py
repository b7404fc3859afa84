"""Members whose limits differ from their leader's, as while a setting is rolled out."""

import asyncio
from pathlib import Path
from typing import Any

from raft import NodeConfig, NodeId, ProposalTooLarge
from tests.support.raft.cluster import Cluster, until


class Uneven(Cluster):
    """Member 1 takes smaller commands than the others."""

    def config(self, node_id: NodeId, **changes: Any) -> NodeConfig:
        return super().config(node_id, command_bytes_max=1000 if node_id == 1 else 10_000, **changes)


async def test_a_small_write_is_not_refused_because_of_a_large_one_beside_it(tmp_path: Path) -> None:
    """They are forwarded in one batch, which a leader takes or refuses as a whole."""
    async with Uneven(tmp_path, election_timeout_ticks=40) as cluster:
        leader = await cluster.leader()
        if leader != 1:
            await cluster.nodes[leader].transfer_leadership(1, timeout_s=20)
        await until(lambda: all(node.leader == 1 for node in cluster.nodes.values()), "1 leads")
        asked = [b"add x 1" + b" " * spaces for spaces in (5000, 0, 2000, 0, 5000)]
        answers = await asyncio.gather(
            *(cluster.nodes[2].propose(command, timeout_s=20) for command in asked), return_exceptions=True
        )
        assert [type(answer) is ProposalTooLarge for answer in answers] == [True, False, True, False, True]
        assert not [answer for answer in answers[1::2] if isinstance(answer, BaseException)]
