"""Moves calls away from a member that hangs, is cut off from the client or its peers, or is far behind.

Silence alone is not evidence of failure. A write may be waiting for an election, a slow link or the ack
policy, and retrying it elsewhere would only add load. Calls therefore fail over only if their connection
fails a probe that another one passes. A probe is a linearizable read without data. Without a majority, no
probe passes, and calls fail with their own member's error.

The candidates are the connections to other endpoints, and new connections to the same endpoint: its name or
load balancer may lead to several members, or only the old connection may be dead. A new connection that
passes replaces the old one. Each method sets how its in-flight calls are handled (`connection.OnFailover`).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import ngrpc
from kvstore.client.connection import Connection, Deadline
from ngrpc.sockets.racing import first_success

SILENCE_S: Final = 0.5
"""The time without a response after which a connection with pending calls is probed."""
IDLE_S: Final = 2.0
"""The same threshold for a connection with only open watches, where silence is normal."""
PROBE_INTERVAL_S: Final = 0.2
"""The delay before repeating a failed probe, and before trying another connection."""
REDIALS: Final = 4
"""The number of new connections per round if there is no other endpoint; otherwise one is tried. Each dials a
single address of the host. If all addresses were dialled concurrently, a member that is not serving would
always win, because it is idle."""
ROUNDS: Final = 3
"""The number of probe rounds per check. Each round starts new probes in case the network has recovered.
Earlier probes keep running: on an overloaded machine, none might finish within one round."""
DOWNLOAD_BYTES_MIN: Final = 2048
"""A connection that receives this much during a check is busy, not dead. Probe responses are smaller."""
UPLOAD_BYTES_MIN: Final = 4096
"""Requests of this total size may delay a probe on a slow link."""
UPLOAD_BYTES_PER_S_MIN: Final = 32 * 1024
"""A connection that uploads more slowly than this is presumed dead. It is given up at most once between two
responses, so that a slow upload is not restarted forever."""


class Watchdog:
    """A health checker for one connection, active while the connection has calls in flight."""

    def __init__(
        self,
        connection: Connection,
        timeout_s: float,
        ranked: Callable[[], Sequence[Connection]],
        prefer: Callable[[Connection], None],
    ) -> None:
        """Attach to `connection`. `timeout_s` is the client's connect timeout. `ranked` returns all its
        connections, best first, and `prefer` routes future calls to one of them."""
        self._connection = connection
        self._timeout_s = timeout_s
        self._ranked = ranked
        self._prefer = prefer
        self._task: asyncio.Task[None] | None = None
        self._silent_since_s = 0.0
        self._answers_at_failover = -1
        connection.on_call = self._start

    def _start(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    def cancel(self) -> list[asyncio.Task[None]]:
        """Stop permanently and return the tasks to wait for."""
        self._connection.on_call = lambda: None
        return [self._task] if self._task is not None and self._task.cancel() else []

    async def _run(self) -> None:
        connection, silent_s = self._connection, 0.0
        now_s = asyncio.get_running_loop().time
        self._silent_since_s = now_s()
        while connection.calls or connection.is_suspect:
            answers = connection.answers
            await asyncio.sleep(SILENCE_S)
            silent_s = silent_s + SILENCE_S if connection.answers == answers else 0.0
            if not (silent_s and connection.is_awaited):
                self._silent_since_s = now_s()
            if silent_s and (connection.is_awaited or (connection.calls and silent_s >= IDLE_S)):
                silent_s = 0.0
                async with AsyncExitStack() as exit_stack:
                    await self._check(exit_stack)
                connection.is_suspect = False

    async def _check(self, exit_stack: AsyncExitStack) -> None:
        """Find a serving connection and move the calls to it, unless the watched connection also serves."""
        connection = self._connection
        answers, received_bytes = connection.answers, connection.received_bytes

        def is_working() -> bool:
            return (
                connection.answers != answers
                or connection.received_bytes - received_bytes >= DOWNLOAD_BYTES_MIN
            )

        serving = await self._find_serving(exit_stack)
        # One last chance: after an election, the members do not all resume serving at the same time.
        if serving is None or serving is connection or await connection.serves(self._timeout_s / 4):
            return
        if is_working() or await self._is_blocked_by_upload(exit_stack) or is_working():
            return
        self._answers_at_failover = answers
        if serving.endpoint == connection.endpoint:
            connection.adopt_channel(serving)
        else:
            self._prefer(serving)
            connection.abandon()

    async def _find_serving(self, exit_stack: AsyncExitStack) -> Connection | None:
        """Return the first connection that passes a probe. The watched one has a head start."""
        watched, round_s = self._connection, 2 * self._timeout_s

        async def probe(connection: Connection | None, repeat_until: Deadline) -> Connection:
            connection = connection or self._redial(exit_stack, races_addresses=False)
            while not await connection.serves(ROUNDS * round_s):
                await asyncio.sleep(PROBE_INTERVAL_S)  # poll: a new leader is not announced
                if not repeat_until.left_s:
                    raise TimeoutError
            return connection

        async def probe_all() -> Connection:
            if not (watched.calls or watched.is_suspect):
                return watched  # there is nothing left to move
            others, end = [conn for conn in self._ranked() if conn is not watched], Deadline(round_s)
            candidates = [watched, *others, *[None] * (1 if others else REDIALS)]
            return await first_success([partial(probe, conn, end) for conn in candidates], PROBE_INTERVAL_S)

        with suppress(TimeoutError):
            async with asyncio.timeout(ROUNDS * round_s):
                return await first_success([probe_all] * ROUNDS, round_s)
        return None

    async def _is_blocked_by_upload(self, exit_stack: AsyncExitStack) -> bool:
        """Whether the probes may only be queued behind large requests. A new connection has no queue."""
        connection = self._connection
        if connection.request_bytes < UPLOAD_BYTES_MIN and ngrpc.WHY_GRPCIO is None:
            return False  # with grpcio, they may also be behind a download
        fresh = self._redial(exit_stack)
        if not await fresh.serves(self._timeout_s):
            return False
        if connection.answers == self._answers_at_failover:
            return True  # an upload that always started over would never finish
        silent_s = asyncio.get_running_loop().time() - self._silent_since_s
        is_overdue = silent_s > connection.request_bytes / UPLOAD_BYTES_PER_S_MIN
        return fresh.member_id == connection.member_id and not is_overdue

    def _redial(self, exit_stack: AsyncExitStack, *, races_addresses: bool = True) -> Connection:
        fresh = self._connection.redial(races_addresses=races_addresses)
        exit_stack.push_async_callback(fresh.close)
        return fresh
