"""The Snapshot methods of etcdserverpb.Maintenance and quorumlogpb.Maintenance, which stream a backup.

Both send the same backup (kvstore.snapshots.backup). etcd's adds the footer that its clients check, and ours
can send the old format.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from time import perf_counter
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.pb import backup_pb2, rpc_pb2
from kvstore.server.calls import Call, Reply, StreamMethod
from kvstore.server.context import ApiContext
from kvstore.snapshots.backup import DIGEST_BYTES

BACKUPS_MAX: Final = 4
"""How many backups may be sent at a time. Each pins the files of the state in which it began."""

BLOB_BYTES_MAX: Final = 2 * 1024 * 1024
"""Half of what gRPC clients accept by default. Sending a response takes several iterations of the event loop,
which are long on a busy member. So with etcd's 32 KiB, a backup would starve."""
BLOB_BYTES_MIN: Final = 32 * 1024
BLOB_SEND_S: Final = 0.25
"""Responses grow gradually, and start small again when one takes longer than this. Timeouts apply to each
response, so a thin link needs small ones."""

BURST_S: Final = 0.005
"""How long backups work before they let the event loop run, all of them together."""


class BackupService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._running = 0

    def methods(self) -> list[StreamMethod]:
        return [
            StreamMethod("/quorumlogpb.Maintenance/Snapshot", backup_pb2.SnapshotRequest, self.snapshot),
            StreamMethod("/etcdserverpb.Maintenance/Snapshot", rpc_pb2.SnapshotRequest, self.etcd_snapshot),
        ]

    async def snapshot(self, request: backup_pb2.SnapshotRequest, call: Call) -> AsyncGenerator[Reply, None]:
        async with aclosing(self._blobs(call, old_format=not request.accepts_version_2)) as blobs:
            async for blob in blobs:
                yield backup_pb2.SnapshotResponse(data=blob)

    async def etcd_snapshot(
        self, request: rpc_pb2.SnapshotRequest, call: Call
    ) -> AsyncGenerator[Reply, None]:
        """The size of a backup is unknown until its end. So `remaining_bytes` is a lower bound, which is 0
        only in the last response. As in etcd, that one holds just the SHA-256."""
        held = b""
        async with aclosing(self._blobs(call, has_footer=True)) as blobs:
            async for blob in blobs:
                data = held + blob
                held = data[-DIGEST_BYTES:]
                if len(data) > DIGEST_BYTES:
                    yield rpc_pb2.SnapshotResponse(blob=data[:-DIGEST_BYTES], remaining_bytes=DIGEST_BYTES)
        yield rpc_pb2.SnapshotResponse(blob=held)

    async def _blobs(
        self, call: Call, *, old_format: bool = False, has_footer: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Yield the state as of a moment after the call came in, including all that was acknowledged by then.
        Any member may be asked."""
        context = self._context
        context.admit(call, for_learners=True)
        if self._running >= BACKUPS_MAX:
            raise TOO_MANY_REQUESTS.error()
        self._running += 1
        try:
            await context.read_barrier(call)
            replica, now_ms = context.replica, int(time.time() * 1000)
            pieces = context.store.backup(
                replica.cluster_id, replica.node_id, now_ms, old_format=old_format, has_footer=has_footer
            )
            async with aclosing(pieces), aclosing(paced(pieces, lambda: self._running)) as blobs:
                async for blob in blobs:
                    yield blob
        finally:
            self._running -= 1


async def paced(pieces: AsyncIterator[bytes], running: Callable[[], int]) -> AsyncGenerator[bytes, None]:
    """Produce `pieces` in bursts, and yield them as responses. The `running` backups together take at most
    half of the loop's time. Waiting for a response to be sent counts towards the other half."""
    limit_bytes = BLOB_BYTES_MIN
    is_over = False
    while not is_over:
        began_s = perf_counter()
        burst, is_over = await _burst(pieces, limit_bytes, began_s + BURST_S / running())
        next_burst_s = began_s + 2 * running() * (perf_counter() - began_s)
        if not burst and not is_over:
            yield b""  # a heartbeat: skipping records may take longer than the client's timeout
        start = 0
        while blob := burst[start : start + limit_bytes]:
            start += len(blob)
            began_s = perf_counter()
            yield blob
            is_quick = perf_counter() - began_s < BLOB_SEND_S
            limit_bytes = min(limit_bytes + len(blob) // 16, BLOB_BYTES_MAX) if is_quick else BLOB_BYTES_MIN
        await asyncio.sleep(next_burst_s - perf_counter())


async def _burst(pieces: AsyncIterator[bytes], limit_bytes: int, end_s: float) -> tuple[bytes, bool]:
    """Join the next pieces until `end_s`, or until another one is unlikely to fit into `limit_bytes`. Also
    return whether they have ended."""
    taken = []
    async for piece in pieces:
        taken.append(piece)
        limit_bytes -= len(piece)
        if limit_bytes < 2 * len(piece) or perf_counter() >= end_s:
            return b"".join(taken), False
    return b"".join(taken), True
