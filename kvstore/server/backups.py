"""The Snapshot methods of etcdserverpb.Maintenance and quorumlogpb.Maintenance, which stream a backup.

Both send the same backup (kvstore.snapshots.backup). etcd's adds the footer that its clients check.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.pb import backup_pb2, rpc_pb2
from kvstore.server.calls import Call, Reply, StreamMethod
from kvstore.server.context import ApiContext
from kvstore.snapshots.backup import DIGEST_BYTES, EtcdFooter

BACKUPS_MAX: Final = 4
"""How many backups may be sent at a time. Each pins the files of the state in which it began."""

BLOB_BYTES_MAX: Final = 32 * 1024
"""The size of etcd's responses. A chunk with a large value may exceed what its clients accept."""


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
        async with aclosing(self._pieces(call)) as pieces:
            async for piece in pieces:
                yield backup_pb2.SnapshotResponse(data=piece)

    async def etcd_snapshot(
        self, request: rpc_pb2.SnapshotRequest, call: Call
    ) -> AsyncGenerator[Reply, None]:
        """The size of a backup is unknown until its end. So `remaining_bytes` is a lower bound, which is 0
        only in the last response. As in etcd, that one holds just the SHA-256."""
        footer = EtcdFooter()
        async with aclosing(self._pieces(call)) as pieces:
            async for piece in pieces:
                for start in range(0, len(piece), BLOB_BYTES_MAX):
                    blob = piece[start : start + BLOB_BYTES_MAX]
                    footer.update(blob)
                    yield rpc_pb2.SnapshotResponse(blob=blob, remaining_bytes=DIGEST_BYTES)
        padding, digest = footer.finish()
        if padding:
            yield rpc_pb2.SnapshotResponse(blob=padding, remaining_bytes=DIGEST_BYTES)
        yield rpc_pb2.SnapshotResponse(blob=digest)

    async def _pieces(self, call: Call) -> AsyncGenerator[bytes, None]:
        """Yield the state as of a moment after the call came in, including all that was acknowledged by then.
        Any member may be asked."""
        context = self._context
        context.admit(call, for_learners=True)
        if self._running >= BACKUPS_MAX:
            raise TOO_MANY_REQUESTS.error()
        self._running += 1
        try:
            await context.read_barrier(call)
            replica = context.replica
            pieces = context.store.backup(replica.cluster_id, replica.node_id, int(time.time() * 1000))
            async with aclosing(pieces):
                began = time.perf_counter()
                async for piece in pieces:
                    # Sleep as long as the work took, so that others get at least half of the loop's time.
                    await asyncio.sleep(time.perf_counter() - began)
                    if piece:
                        yield piece
                    began = time.perf_counter()
        finally:
            self._running -= 1
