"""Moves calls away from a member that hangs, is cut off from the client or its peers, or is far behind.

Silence alone does not show that. A write may wait for an election, a thin link or the ack policy, and
retrying it elsewhere would only add load. So the rule is: *calls leave a connection only if it fails a probe
that another connection passes*. A probe is a linearizable read without data. Without a majority, no probe
passes, and calls end with the error of their own member.

The other connections are those to the other endpoints, and new ones to the same endpoint: its name or load
balancer may lead to several members, or only the old connection may be dead. A new one that passes replaces
the old one. Each method says what then becomes of its calls in flight (`connection.OnFailover`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import ngrpc
from kvstore.client.connection import Connection, Deadline
from ngrpc.sockets.racing import first_success

SILENCE_S: Final = 0.5
"""A connection is probed if calls wait on it, and none was answered for this long."""
IDLE_S: Final = 2.0
"""The same if it has only open watches, whose silence is normal."""
PROBE_INTERVAL_S: Final = 0.2
"""The time until a failed probe is repeated, and until one more connection is tried."""
REDIALS: Final = 4
"""How many new connections a round tries if there is no other endpoint. Otherwise it tries one. Each keeps to
one address of the name: a member that does not serve is idle, and would win every race between them."""
ROUNDS: Final = 3
"""The rounds of probes in a check. Each begins anew, in case a network is back. But those in flight go on: on
an overloaded machine, none might finish within one round."""
DOWNLOAD_BYTES_MIN: Final = 2048
"""More than the responses to the probes of one check. A connection that receives so much is only busy."""
UPLOAD_BYTES_MIN: Final = 4096
"""Requests of this total size may delay a probe on a thin link."""
UPLOAD_BYTES_PER_S_MIN: Final = 32 * 1024
"""A slower upload is taken for a dead connection, once."""


class Watchdog:
    """Checks one connection, for as long as that has calls in flight."""

    def __init__(
        self,
        connection: Connection,
        timeout_s: float,
        ranked: Callable[[], Sequence[Connection]],
        prefer: Callable[[Connection], None],
    ) -> None:
        """Attach to `connection`. `timeout_s` is the client's connect timeout. `ranked` returns all its
        connections, the best first, and `prefer` sends further calls to one of them."""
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
        """Stop for good. Return the tasks to wait for."""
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
                async with AsyncExitStack() as dialled:
                    await self._check(dialled)
                connection.is_suspect = False

    async def _check(self, dialled: AsyncExitStack) -> None:
        """Find a connection that serves, and move the calls there unless the watched one serves too."""
        connection = self._connection
        answers, received_bytes = connection.answers, connection.received_bytes

        def is_working() -> bool:
            return (
                connection.answers != answers
                or connection.received_bytes - received_bytes >= DOWNLOAD_BYTES_MIN
            )

        found = await self._find_serving(dialled)
        # A last chance: after an election, the members begin to serve one after the other.
        if found is None or found is connection or await connection.serves(self._timeout_s / 4):
            return
        if is_working() or await self._is_behind_upload(dialled) or is_working():
            return
        self._answers_at_failover = answers
        if found.endpoint == connection.endpoint:
            connection.take_channel_of(found)
        else:
            self._prefer(found)
            connection.abandon()

    async def _find_serving(self, dialled: AsyncExitStack) -> Connection | None:
        """Return the first connection that passes a probe. The watched one has a head start."""
        watched, round_s = self._connection, 2 * self._timeout_s

        async def probe(connection: Connection | None, repeat_until: Deadline) -> Connection:
            connection = connection or self._redial(dialled, races_addresses=False)
            while not await connection.serves(ROUNDS * round_s):
                await asyncio.sleep(PROBE_INTERVAL_S)  # nothing announces a leader
                if not repeat_until.left_s:
                    raise TimeoutError
            return connection

        async def probe_all() -> Connection:
            if not (watched.calls or watched.is_suspect):
                return watched  # there is nothing left to move
            others, end = [each for each in self._ranked() if each is not watched], Deadline(round_s)
            candidates = [watched, *others, *[None] * (1 if others else REDIALS)]
            return await first_success([partial(probe, each, end) for each in candidates], PROBE_INTERVAL_S)

        with suppress(TimeoutError):
            async with asyncio.timeout(ROUNDS * round_s):
                return await first_success([probe_all] * ROUNDS, round_s)
        return None

    async def _is_behind_upload(self, dialled: AsyncExitStack) -> bool:
        """Whether the probes may only be queued behind large requests. A new connection has no queue."""
        connection = self._connection
        if connection.request_bytes < UPLOAD_BYTES_MIN and ngrpc.WHY_GRPCIO is None:
            return False  # with grpcio, they may also be behind a download
        fresh = self._redial(dialled)
        if not await fresh.serves(self._timeout_s):
            return False
        if connection.answers == self._answers_at_failover:
            return True  # an upload that always started over would never end
        silent_s = asyncio.get_running_loop().time() - self._silent_since_s
        is_overdue = silent_s > connection.request_bytes / UPLOAD_BYTES_PER_S_MIN
        return fresh.member_id == connection.member_id and not is_overdue

    def _redial(self, dialled: AsyncExitStack, *, races_addresses: bool = True) -> Connection:
        fresh = self._connection.redial(races_addresses=races_addresses)
        dialled.push_async_callback(fresh.close)
        return fresh
