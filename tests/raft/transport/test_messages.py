"""The guarantees of messages: over gRPC, in memory, and both behind a FaultyTransport without faults."""

import asyncio

import pytest

from raft.core import messages as m
from raft.core.types import Entry
from tests.raft.transport.members import heartbeat, joined
from tests.support.raft.cluster import until

pytestmark = pytest.mark.parametrize("kind", ["grpc", "memory", "faulty grpc", "faulty memory"])


async def test_messages_arrive_in_order_both_ways(kind: str) -> None:
    async with joined(kind) as (a, b):
        await a.connected(2)
        await b.connected(1)
        sent_a = [heartbeat(1, 2, i) for i in range(500)]
        sent_b = [m.AppendEntries(2, 1, 5, i, 1, [Entry(i + 1, 1, 0, bytes(10))], 0) for i in range(1, 501)]
        for i in range(0, 500, 50):
            a.transport.send(sent_a[i : i + 20])
            a.transport.send(sent_a[i + 20 : i + 50])
            b.transport.send(sent_b[i : i + 50])
            assert i or not a.handler.messages + b.handler.messages, "not from within send"
            await asyncio.sleep(0)
        await until(lambda: len(a.handler.messages) == len(b.handler.messages) == 500, "all messages")
        assert b.handler.messages == sent_a and a.handler.messages == sent_b
        assert len(b.handler.batches) < 500, "messages of one turn arrive together"
        assert b.handler.batches == [50] * 10 or kind.endswith("grpc")
        assert a.stats.frames_sent < 500, "and share frames"
        assert a.stats.messages_sent == b.stats.messages_received == 500


async def test_a_proposal_that_never_left_is_handed_back(kind: str) -> None:
    async with joined(kind) as (a, b):
        await a.connected(2)
        await b.transport.stop()
        await until(lambda: not a.transport.connected(), "the end is noticed")
        proposal = m.Propose(1, 2, 5, 1, 9, [b"x"])
        a.transport.send([heartbeat(1, 2), proposal])
        assert not a.handler.unsent, "not from within send"
        await until(lambda: a.handler.unsent == [proposal] and a.handler.unreachable, "it is handed back")
        assert a.stats.dropped_no_stream == 2 and set(a.handler.unreachable) == {2}
