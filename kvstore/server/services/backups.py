"""The Snapshot methods of etcdserverpb.Maintenance and quorumlogpb.Maintenance, which stream a backup.

Both send the same backup (kvstore.snapshots.backup), but etcd's method adds the footer that its clients
check. When a member is busy, calls of etcd's method are queued, since etcd clients do not retry. Calls of
quorumlog's method are rejected, and the client tries the other members until its timeout.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from time import perf_counter
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS, ApiError, Code
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from kvstore.pb import backup_pb2, rpc_pb2
from kvstore.server.requests.calls import Call, Reply, StreamMethod
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.ack_status import current_backup_labels, current_backup_policy
from kvstore.slices import Idleness
from kvstore.snapshots.backup import DIGEST_BYTES

BACKUPS_MAX: Final = 4
"""The maximum number of concurrent backups. Each pins the files of the state it started from."""
WAITING_BACKUPS_MAX: Final = 64
"""The maximum number of queued backups. They pin nothing, but few clients would wait in a longer queue."""

BLOB_BYTES_MAX: Final = 256 * 1024
"""The response size limit of etcd's method. A chunk with a large value may exceed what its clients accept."""
DATA_BYTES_MAX: Final = 128 * 1024
"""The response size limit of quorumlog's method, which suits clients with a low `response_bytes_max`."""

BURST_S: Final = 0.005
"""The total time that all backups may run before yielding to the event loop, if its turns are shorter."""
BURST_S_MAX: Final = 0.1
"""After a longer turn, they run for as long as that took, but not long enough to cause an election."""


class BackupService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._slots = asyncio.Semaphore(BACKUPS_MAX)
        self._admitted = 0
        """The number of running and queued backups."""

    def methods(self) -> list[StreamMethod]:
        return [
            StreamMethod(
                "/quorumlogpb.Maintenance/Snapshot", backup_pb2.SnapshotRequest, self.snapshot, is_bulk=True
            ),
            StreamMethod(
                "/etcdserverpb.Maintenance/Snapshot",
                rpc_pb2.SnapshotRequest,
                self.etcd_snapshot,
                is_bulk=True,
            ),
        ]

    async def snapshot(self, request: backup_pb2.SnapshotRequest, call: Call) -> AsyncGenerator[Reply]:
        async with aclosing(self._pieces(call, accepts_version_2=request.accepts_version_2)) as pieces:
            async for piece in pieces:
                for start in range(0, len(piece) or 1, DATA_BYTES_MAX):  # an empty piece is a heartbeat
                    yield backup_pb2.SnapshotResponse(data=piece[start : start + DATA_BYTES_MAX])

    async def etcd_snapshot(self, request: rpc_pb2.SnapshotRequest, call: Call) -> AsyncGenerator[Reply]:
        """Stream a backup in etcd's format. Its size is unknown until the end, so `remaining_bytes` is a
        lower bound that is 0 only in the last response. As in etcd, that response holds just the SHA-256."""
        last = b""
        async with aclosing(self._pieces(call, has_footer=True, waiting_max=WAITING_BACKUPS_MAX)) as pieces:
            async for piece in pieces:
                for start in range(0, len(last), BLOB_BYTES_MAX):
                    blob = last[start : start + BLOB_BYTES_MAX]
                    yield rpc_pb2.SnapshotResponse(blob=blob, remaining_bytes=DIGEST_BYTES)
                last = piece
        yield rpc_pb2.SnapshotResponse(blob=last[:-DIGEST_BYTES], remaining_bytes=DIGEST_BYTES)
        yield rpc_pb2.SnapshotResponse(blob=last[-DIGEST_BYTES:])

    async def _pieces(
        self, call: Call, *, accepts_version_2: bool = True, has_footer: bool = False, waiting_max: int = 0
    ) -> AsyncGenerator[bytes]:
        """Yield the state as of a moment after the call arrived, including all writes acknowledged by then.
        Any member can serve this."""
        context = self._context
        context.admit(call, for_learners=True)
        if self._admitted >= BACKUPS_MAX + waiting_max:
            raise TOO_MANY_REQUESTS.error()
        self._admitted += 1
        try:
            async with self._slots:
                await context.read_barrier(call)
                if not accepts_version_2 and context.store.format == FORMAT_WITH_VALUE_FILES:
                    raise ApiError(
                        Code.FAILED_PRECONDITION,
                        "etcdserver: a cluster with storage format 5 cannot write a backup in the old format",
                    )
                replica, now_ms = context.replica, int(time.time() * 1000)
                backup = context.store.backup(
                    replica.cluster_id,
                    replica.node_id,
                    now_ms,
                    has_footer=has_footer,
                    ack_policy=current_backup_policy(context),
                    labels=current_backup_labels(context),
                )
                pieces = paced(backup, self._count_running, context.store.activity)
                async with aclosing(backup), aclosing(pieces):
                    async for piece in pieces:
                        yield piece
            context.last_backup_unix_s = max(context.last_backup_unix_s, now_ms / 1000)
        finally:
            self._admitted -= 1

    def _count_running(self) -> int:
        return min(self._admitted, BACKUPS_MAX)


async def paced(
    pieces: AsyncIterator[bytes], running: Callable[[], int], activity: Callable[[], int]
) -> AsyncGenerator[bytes]:
    """Yield `pieces` in bursts, so that all `running` backups together use about half of the event loop's
    time. While the `activity` counter is unchanged, no client is waiting, and backups are not throttled.

    An empty piece is passed on only at the end of a burst. It serves as a heartbeat, since skipping records
    may take longer than a client waits for a response.
    """
    started_s, turn_s = perf_counter(), 0.0
    idleness = Idleness(activity)
    async for piece in pieces:
        now_s = perf_counter()
        if piece:
            yield piece
            if perf_counter() - now_s > BURST_S:  # a wait for the reader serves as the pause
                turn_s = await _pause(0)
                started_s = perf_counter()
            now_s = perf_counter()
        is_idle = idleness.is_idle(now_s)
        if is_idle:
            await asyncio.sleep(0)
        burst_s = min(max(BURST_S, turn_s), BURST_S_MAX) / running()
        if now_s - started_s >= burst_s:
            if not piece:
                yield piece
            if not is_idle:
                # The last piece overran the burst. Any time beyond that was spent waiting, as for a repair.
                worked_s = min(now_s - started_s, burst_s + BURST_S)
                turn_s = await _pause(worked_s * (2 * running() - 1))
            started_s = perf_counter()


async def _pause(seconds: float) -> float:
    """Like `asyncio.sleep`, but return the duration of a turn of the event loop. A timer takes two more
    turns, so there is none if less than one is left."""
    started_s = perf_counter()
    await asyncio.sleep(0)
    turn_s = perf_counter() - started_s
    if seconds - turn_s > turn_s:
        await asyncio.sleep(seconds - turn_s)
    return turn_s
