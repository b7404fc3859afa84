"""The leader tells its followers of a commit at once, unless its caller is writing in a loop."""

import asyncio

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
