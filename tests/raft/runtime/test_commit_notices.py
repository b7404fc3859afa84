"""The messages of a write. The leader announces a commit at once, unless its caller is writing in a loop."""

import asyncio
from collections import Counter

import pytest

from raft.core.messages import AppendEntries
from raft.core.ready import COMMIT_DELAY_S
from raft.runtime.driver import LOOP_ROUNDS_MIN
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.machines import DictMachine


@pytest.mark.parametrize(
    ("bursts", "notices"), [([2] * 10, 20), ([50], LOOP_ROUNDS_MIN)], ids=["by chance", "in a loop"]
)
def test_commits_that_get_a_message_of_their_own(tmp_path, bursts, notices):
    async def scenario(cluster):
        prompt, sent = 0, []
        cluster.drops = lambda m: isinstance(m, AppendEntries) and m.needs_no_reply and sent.append(m.to)
        for length in bursts:
            await asyncio.sleep(0.5)
            for _ in range(length):
                sent.clear()
                await cluster.nodes[1].propose(b"add k 1")
                await asyncio.sleep(COMMIT_DELAY_S / 4)
                prompt += 2 in sent
        assert prompt == notices

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: DictMachine()
    cluster.run(scenario)


@pytest.mark.parametrize(
    ("node_id", "messages"),
    [
        (1, {"AppendEntries": 4, "AppendEntriesReply": 2}),
        (2, {"Propose": 1, "AppendEntries": 2, "AppendEntriesReply": 2, "CommitOffer": 2}),
    ],
    ids=["leader", "follower"],
)
def test_what_one_write_costs(tmp_path, node_id, messages):
    """Lower a count after a cut, and raise one only for a good reason. Heartbeats do not count."""

    async def scenario(cluster):
        await asyncio.sleep(1)
        sent, node = [], cluster.nodes[1]
        last_index = node.status().last_index
        cluster.drops = sent.append
        await cluster.nodes[node_id].propose(b"add k 1")
        await asyncio.sleep(0.2)
        names = Counter(type(message).__name__ for message in sent)
        assert {name: count for name, count in names.items() if "Heartbeat" not in name} == messages
        assert node.status().last_index == last_index + 1

    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = lambda _: DictMachine()
    cluster.run(scenario)
