"""Terminates streams that require a leader (`hasleader`) when this member cannot reach one.

A partitioned member sends no events and renews no leases. Its clients notice only if their streams end. They
then reconnect to another member in time to keep their leases.

This applies to long-lived streams: watches, lease renewals and election observers. A backup needs no leader
once it has started.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

from kvstore.errors import NO_LEADER
from kvstore.replica import Replica
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Call, Reply, StreamMethod

LEADERLESS_ELECTIONS: Final = 3
"""The streams end after this many election timeouts without a leader, as in etcd."""


def reaches_leader(replica: Replica) -> bool:
    """Return whether this member is the leader or can send to it. Receiving from the leader is not enough:
    the leader soon stops sending entries to a follower that does not acknowledge them."""
    return replica.leader == replica.node_id or replica.leader in replica.status().connected


class _Stream:
    __slots__ = ("is_ended", "opened_s", "waiter")

    def __init__(self, opened_s: float) -> None:
        self.opened_s = opened_s
        self.is_ended = False
        self.waiter: asyncio.Task[Any] | None = None
        """The task that waits for the next reply; None while a reply is being sent."""

    def end(self) -> None:
        if not self.is_ended and self.waiter is not None:
            self.waiter.cancel()
        self.is_ended = True


class LeaderMonitor:
    """Tracks the streams that require a leader, and terminates them after a period without one."""

    def __init__(self, has_leader: Callable[[], bool], election_timeout_s: float) -> None:
        self._has_leader = has_leader
        self._election_timeout_s = election_timeout_s
        self._streams: set[_Stream] = set()
        self._task: asyncio.Task[None] | None = None
        """Runs while there are streams."""

    def monitor(self, method: AnyMethod) -> AnyMethod:
        """Wrap `method` so that streams that require a leader end when there is none."""
        if not (isinstance(method, BidiMethod) or (isinstance(method, StreamMethod) and method.is_endless)):
            return method

        def handler(requests: Any, call: Call) -> AsyncGenerator[Reply]:
            replies = method.handler(requests, call)
            return self._until_leaderless(replies) if call.metadata("hasleader") == "true" else replies

        return method._replace(handler=handler)

    async def _until_leaderless(self, replies: AsyncGenerator[Reply]) -> AsyncGenerator[Reply]:
        """Yield `replies` until the stream is ended. This cancels waits by hand, since `asyncio.timeout` is
        too slow to use for every watch event."""
        stream = _Stream(asyncio.get_running_loop().time())
        self._streams.add(stream)
        self._task = self._task or asyncio.create_task(self._run())
        try:
            async with aclosing(replies):
                stream.waiter = asyncio.current_task()
                async for reply in replies:
                    stream.waiter = None
                    yield reply
                    if stream.is_ended:
                        break
                    stream.waiter = asyncio.current_task()
        except asyncio.CancelledError:
            if not (stream.is_ended and stream.waiter is not None and stream.waiter.uncancel() == 0):
                raise
        finally:
            self._streams.remove(stream)
            if not self._streams:
                self._task.cancel()
                self._task = None
        if stream.is_ended:
            raise NO_LEADER.error(applied="unknown")  # a renewal may be in the log

    async def _run(self) -> None:
        now_s = asyncio.get_running_loop().time
        leader_seen_s, limit_s = now_s(), LEADERLESS_ELECTIONS * self._election_timeout_s
        while True:
            await asyncio.sleep(self._election_timeout_s / 2)
            if self._has_leader():
                leader_seen_s = now_s()
                continue
            for stream in self._streams:
                if now_s() - max(leader_seen_s, stream.opened_s) >= limit_s:
                    stream.end()
