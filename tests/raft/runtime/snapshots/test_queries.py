"""Queries to another member's state machine, over a pipe with a long round trip."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raft.runtime.snapshots import queries
from raft.transport.interface import PipeBroken
from tests.support.virtual_loop import virtually

ROUND_TRIP_S = 0.2


class DistantEcho:
    """A transport and its pipe. Each frame comes back after a round trip, until `frames_max` have."""

    def __init__(self, frames_max=1000):
        self._frames_left, self._replies = frames_max, asyncio.Queue()

    @asynccontextmanager
    async def open_pipe(self, node_id):
        yield self

    async def send(self, frame):
        self._frames_left -= 1
        self._replies.put_nowait((asyncio.get_running_loop().time() + ROUND_TRIP_S, frame))
        if self._frames_left < 0:
            self._replies.put_nowait((0, None))
            raise PipeBroken("it has crashed")

    async def receive(self):
        due_s, frame = await self._replies.get()
        await asyncio.sleep(due_s - asyncio.get_running_loop().time())
        return frame


ASKED = [b"%d" % number for number in range(64)]


@virtually
async def test_many_queries_take_no_more_round_trips_than_one():
    assert await queries.ask(DistantEcho(), 2, ASKED, timeout_s=2.5 * ROUND_TRIP_S) == ASKED


@virtually
async def test_a_pipe_that_breaks_between_two_queries():
    with pytest.raises(queries.QueryFailed, match="closed the pipe"):
        await queries.ask(DistantEcho(frames_max=10), 2, ASKED, timeout_s=60)
