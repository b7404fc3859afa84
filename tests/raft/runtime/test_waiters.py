"""Waiters that are not futures: they run their own code inside the node."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from raft import AckRequest, NotLeader
from raft.core.messages import AppendEntries
from raft.core.ready import Proposed
from tests.raft.runtime.proposal_table import Table
from tests.support.raft.cluster import Cluster, until
from tests.support.virtual_loop import virtually


class Waiter:
    def __init__(self, then=lambda: None) -> None:
        self.outcomes, self.has_gone, self._then = [], False, then

    def done(self) -> bool:
        return self.has_gone

    def set_result(self, outcome) -> None:
        self.outcomes.append(outcome)
        self._then()

    set_exception = set_result


async def test_a_waiter_gets_its_result_at_once() -> None:
    t, waiter = Table(), Waiter()
    t.table.submit(waiter, b"x", 5.0, AckRequest())
    t.applied(*t.hand(term=1), "result")
    assert [each.result for each in waiter.outcomes] == ["result"]


async def test_the_command_of_a_waiter_that_has_gone_does_not_reach_the_core() -> None:
    t, waiter = Table(), Waiter()
    t.table.submit(waiter, b"x", 5.0)
    waiter.has_gone = True
    assert not t.offer(lambda _: Proposed(1, 1, 0))
    assert not len(t.table)


async def test_a_waiter_gets_an_error_only_after_the_table_has_finished() -> None:
    t = Table()
    waiter = Waiter(then=t.submit)
    t.table.submit(waiter, b"x", 1.0)
    t.expire(9.0)
    assert not waiter.outcomes
    await asyncio.sleep(0)
    assert [type(each) for each in waiter.outcomes] == [NotLeader]
    assert t.hand(term=1) == [2]


@pytest.mark.parametrize("error", [ZeroDivisionError, asyncio.CancelledError])
async def test_a_waiter_that_raises_does_not_stop_the_node(tmp_path: Path, error) -> None:
    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    async with Cluster(tmp_path, size=1) as cluster:
        node = cluster.nodes[await cluster.leader()]
        node.propose_for(Waiter(then=Mock(side_effect=error)), b"add x 1")
        node.read_barrier_for(Waiter(then=Mock(side_effect=error)))
        await until(lambda: len(reported) == 2, "both have raised")
        await node.propose(b"add x 1")
    assert [type(each) for each in reported] == [error] * 2


@virtually
async def test_a_lone_caller_gets_its_result_before_the_followers_hear_of_the_commit(tmp_path: Path) -> None:
    commits_sent, commits_sent_before_result = [], []

    def record(message) -> float:
        if isinstance(message, AppendEntries):
            commits_sent.append(message.commit_index)
        return 0.01

    async with Cluster(tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        await cluster.applied_everywhere()
        cluster.network.fault = record
        # A write at another member is no reason to expect more at the leader, and to defer the commit.
        index = node.status().last_index + 1
        cluster.nodes[await cluster.a_follower()].propose_for(Waiter(), b"add x 1")
        await node._components.wait_applied(index)
        # On a connection with a watch, the answer is written in the next iteration of the event loop.
        call_soon = asyncio.get_running_loop().call_soon
        waiter = Waiter(then=lambda: call_soon(commits_sent_before_result.extend, commits_sent))
        node.propose_for(waiter, b"add x 1")
        await node._components.wait_applied(index + 1)
        await asyncio.sleep(0)
        assert max(commits_sent_before_result) < index + 1 == max(commits_sent)


@virtually
async def test_a_leader_sends_its_appends_before_it_prefetches_their_values(tmp_path: Path) -> None:
    steps = []

    def record(message) -> float:
        if isinstance(message, AppendEntries) and message.entries:
            steps.append("append")
        return 0.01

    async with Cluster(tmp_path) as cluster:
        node = cluster.nodes[await cluster.leader()]
        await cluster.applied_everywhere()
        cluster.network.fault = record
        node._components.applier.prefetch = lambda entries: entries and steps.append("prefetch")
        await node.propose(b"add x 1")
    assert steps == ["append", "append", "prefetch"]
