"""Latency-based endpoint selection: fails back to the first endpoint or, with `nearest`, picks the closest.

Calls switch to another endpoint (a *move*) if it is healthy and much closer in several consecutive samples.
Distance is the round-trip time of a status request, which a member answers locally. Sampling runs in the
background and is only triggered by a response, so no call waits for it and an idle client sends nothing.

Calls in flight and open watches stay on the old connection, so the client may observe a revision that the new
member has not applied yet. A serializable read that would go back in time is thus retried on the old one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from kvstore.client.connection import STATUS, Connection, Deadline, NoConnection
from kvstore.client.errors import FUTURE_REVISION_TEXT, ClientError, RequestRefused
from kvstore.client.watchdog import SILENCE_S
from kvstore.pb.rpc_pb2 import StatusRequest, StatusResponse
from ngrpc.sockets.racing import first_success

CHECK_INTERVAL_S: Final = 10.0
"""The interval between checks, and the delay before the first check after a failover."""
MOVE_INTERVAL_S: Final = 30.0
"""The delay before the next check after a move. It limits the cost of a member that fails repeatedly."""
SAMPLES: Final = 3
SAMPLE_INTERVAL_S: Final = 1.0
"""The samples span two election timeouts, after which an etcd member detects that it is partitioned."""
GAIN_S_MIN: Final = 0.005
"""A smaller difference between two round trips may be noise."""


class _Sample(NamedTuple):
    status: StatusResponse
    round_trip_s: float


def is_clearly_nearer(round_trip_s: float, current_s: float) -> bool:
    return round_trip_s <= min(current_s / 2, current_s - GAIN_S_MIN)


def is_healthy(status: StatusResponse, earlier: StatusResponse) -> bool:
    """Whether a member's status shows it healthy enough to replace the member that sent `earlier`."""
    own_alarm = f"memberID:{status.header.member_id} "
    return (
        status.header.cluster_id == earlier.header.cluster_id
        and status.header.revision >= earlier.header.revision
        and bool(status.leader)
        and not status.isLearner
        and not any(error.startswith(own_alarm) for error in status.errors)
    )


async def first_to_connect(connections: Sequence[Connection], deadline: Deadline) -> Connection | None:
    """Dial all connections concurrently and return the first to connect. The others keep dialling."""

    async def connect(connection: Connection) -> Connection:
        await connection.connect(deadline)
        return connection

    with suppress(NoConnection):
        return await first_success([partial(connect, conn) for conn in connections], 0)
    return None


class NearestEndpoint:
    """Periodically compares the current connection with the candidates."""

    def __init__(
        self, candidates: Sequence[Connection], timeout_s: float, prefer: Callable[[Connection], None]
    ) -> None:
        """Schedule the first check. `timeout_s` is the client's connect timeout. `prefer` routes future calls
        to a connection."""
        self._candidates = candidates
        self._timeout_s = timeout_s
        self._prefer = prefer
        self._current: Connection | None = None
        self._others: list[Connection] = []
        self._next_check = Deadline(0)
        self._task: asyncio.Task[None] | None = None
        self._previous_connections: dict[Connection, None] = {}
        """The connections that calls were moved away from while they were still serving."""
        self.moves = 0

    def record_response(self, connection: Connection) -> None:
        """Note which connection is in use, and start a check if one is due."""
        if connection is not self._current:
            self._current = connection
            self._others = [conn for conn in self._candidates if conn is not connection]
            self._next_check = Deadline(max(self._next_check.left_s, CHECK_INTERVAL_S))
        elif self._others and not self._next_check.left_s and (self._task is None or self._task.done()):
            self._next_check = Deadline(CHECK_INTERVAL_S)
            self._task = asyncio.create_task(self._check(connection))

    def cancel(self) -> list[asyncio.Task[None]]:
        """Stop permanently and return the tasks to wait for."""
        self._candidates = self._others = []
        return [self._task] if self._task is not None and self._task.cancel() else []

    async def _check(self, current: Connection) -> None:
        earlier, totals_s = await self._sample(current), dict.fromkeys(self._others, 0.0)
        if earlier is None or not is_clearly_nearer(0, earlier.round_trip_s):
            return
        for _ in range(SAMPLES):
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            # The watchdog would suspect a member that takes longer.
            probe_s = SILENCE_S + earlier.round_trip_s
            latest, *samples = await asyncio.gather(
                self._sample(current), *(self._sample_if_serving(conn, probe_s) for conn in totals_s)
            )
            if latest is None or current is not self._current:
                return
            totals_s = {
                conn: total_s + sample.round_trip_s
                for (conn, total_s), sample in zip(totals_s.items(), samples, strict=True)
                if sample is not None
                and is_clearly_nearer(sample.round_trip_s, latest.round_trip_s)
                and is_healthy(sample.status, earlier.status)
                and not conn.is_slow
            }
            if not totals_s:
                return
            earlier = latest
        self.moves += 1
        self._previous_connections[current] = None
        self._next_check = Deadline(MOVE_INTERVAL_S)
        self._prefer(min(totals_s, key=totals_s.__getitem__))

    async def _sample_if_serving(self, connection: Connection, probe_s: float) -> _Sample | None:
        return await self._sample(connection) if await connection.serves(probe_s) else None

    async def _sample(self, connection: Connection) -> _Sample | None:
        deadline = Deadline(self._timeout_s)
        try:
            status = await connection.call(STATUS, StatusRequest(), deadline)
        except ClientError:
            return None
        return _Sample(status, deadline.limit_s - deadline.left_s)

    async def read_monotonically(
        self,
        read: Awaitable[Any],
        query: Callable[[Connection, Deadline], Awaitable[Any]],
        deadline: Deadline,
    ) -> Any:
        """Await a serializable `read` after a move, keeping reads monotonic where possible.

        If a previously used member returned a later revision, repeat the read there with `query`. If that
        fails, the stale response is returned, as it could be after any failover.
        """
        former = max(self._previous_connections, key=lambda conn: conn.revision)
        observed_revision = former.revision

        def query_former() -> Awaitable[Any]:
            return query(former, Deadline(min(self._timeout_s, deadline.left_s)))

        try:
            response = await read
        except RequestRefused as refusal:
            if refusal.message == FUTURE_REVISION_TEXT:  # etcd does not wait for a requested revision
                with suppress(ClientError):
                    return await query_former()
            raise
        if response.header.revision < observed_revision:
            with suppress(ClientError):
                other = await query_former()
                if (
                    other.header.revision >= observed_revision
                    and other.header.cluster_id == response.header.cluster_id
                ):
                    return other
            former.revision = 0
        return response
