"""Following the log with Node.committed."""

import asyncio
import json
from pathlib import Path

import pytest

import raft
from tests.raft.runtime.job_cluster import Jobs


async def jobs_until_the_end(node: raft.Node, after: int = 0) -> list[tuple[int, object]]:
    found = []
    async for command in node.committed(after):
        if (job := json.loads(command.data)[1]) == "end":
            break
        found.append((command.index, job))
    return found


@pytest.mark.slow
async def test_readers_get_a_producers_commands_in_order_across_handovers(tmp_path: Path) -> None:
    async with Jobs(tmp_path) as cluster:
        readers = asyncio.gather(*map(jobs_until_the_end, cluster.nodes.values()))
        futures = []
        for leader in (2, 1, 3, 2):
            handover = asyncio.create_task(cluster.lead(leader))
            while not handover.done():
                futures.append(cluster.nodes[1].propose_nowait(["add", len(futures)], timeout_s=60))
                await asyncio.sleep(0.0005)
        results = await asyncio.gather(*futures, return_exceptions=True)
        await cluster.write(1, "add", "end")
        first, second, third = await readers
        assert first == second == third
        assert [job for _, job in first] == [job for job, error in enumerate(results) if error is None]
        assert await jobs_until_the_end(cluster.nodes[3], after=first[1][0]) == first[2:]
        bounded = cluster.nodes[3].committed(first[0][0], through=first[2][0])
        assert [command.index async for command in bounded] == [first[1][0], first[2][0]]


async def test_an_uncommitted_command_is_not_yielded(tmp_path: Path) -> None:
    async with Jobs(tmp_path) as cluster:
        leader, follower = await cluster.leader(), await cluster.a_follower()
        reader = asyncio.create_task(jobs_until_the_end(cluster.nodes[leader]))
        cluster.network.isolate(leader, [i for i in cluster.nodes if i != leader])
        with pytest.raises(raft.RaftError):
            await cluster.nodes[leader].propose(["add", "lost"], timeout_s=0.1)
        await cluster.write(follower, "add", "end")
        cluster.network.heal()
        assert await reader == []


async def test_a_slow_reader_is_told_of_compaction_and_a_waiting_one_of_the_stop(tmp_path: Path) -> None:
    async with Jobs(tmp_path, 1, log_segment_bytes=4096, log_bytes_max=8192) as cluster:
        node = cluster.nodes[1]
        with pytest.raises(ValueError, match="log index"):
            node.committed(-1)
        await cluster.write(1, "add", "mow")
        first = await anext(slow := node.committed())
        while node.status().first_index <= first.index + 1:
            await cluster.write(1, "add", "x" * 1000)
        with pytest.raises(raft.Compacted, match="log_bytes_max"):
            await anext(slow)
        waiting = asyncio.create_task(jobs_until_the_end(node, cluster.machines[1].applied_index))
        await cluster.read(1)
    with pytest.raises(raft.Stopping):
        await waiting
