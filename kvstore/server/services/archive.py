"""quorumlogpb.Archive: serves the log and the state for continuous backups (quorumlog_server.archive).

The archiver polls for the log, so a member needs no queue for it and does not retain log entries on its
behalf. Every response passes a read barrier, so a partitioned member cannot be mistaken for an idle cluster.
A *base* is a full snapshot of the state, onto which the archived log is later replayed.
"""

import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.auth.checked import split_checked
from kvstore.commands import KIND_BYTES, PREFIXES, CommandKind
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.pb.archive_pb2 import (
    ArchiveBaseRequest,
    ArchiveBaseResponse,
    ArchiveHeader,
    ArchiveLogRequest,
    ArchiveLogResponse,
    ArchiveOrigin,
    ArchiveRecord,
)
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.server.requests.calls import BULK_REPLY_BYTES, AnyMethod, Call, Method, Reply, StreamMethod
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.ack_status import current_backup_labels, current_backup_policy
from kvstore.server.services.backups import BACKUPS_MAX, paced
from raft import Compacted, Node, SnapshotSource

_AUTH: Final = PREFIXES[CommandKind.AUTH]


class ArchiveService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._active_bases = 0

    def methods(self) -> list[AnyMethod]:
        return [
            Method("/quorumlogpb.Archive/Log", ArchiveLogRequest, self.log),
            StreamMethod("/quorumlogpb.Archive/Base", ArchiveBaseRequest, self.base, is_bulk=True),
        ]

    async def log(self, request: ArchiveLogRequest, call: Call) -> Reply:
        context = self._context
        context.admit(call, for_learners=True)
        await context.read_barrier(call)
        if request.is_up_to_date:
            context.last_archived_unix_s = time.time()
        if request.refuses:
            context.archiver_refused_unix_s = time.time()
        record = ArchiveRecord(
            index=context.store.applied_index,
            revision=context.store.revision,
            ack_policy=current_backup_policy(context),
            labels=current_backup_labels(context),
        )
        response = ArchiveLogResponse(origin=self._origin(), record=record)
        # Not `fill_header`: a poll must not count as client activity, which throttles backups.
        response.header.member_id = context.replica.node_id
        try:
            if request.HasField("after"):
                await self._add_commands(response.record, request.after)
        except Compacted:
            response.ClearField("record")
        return response

    async def _add_commands(self, record: ArchiveRecord, after: int) -> None:
        """Add the commands in (after, record.index] to `record`. If they do not fit, lower its index."""
        node, size_bytes = self._context.replica, 0
        assert isinstance(node, Node), "only a Raft node has a log to archive"
        async for index, term, data in node.committed(after, through=record.index):
            record.commands.add(index=index, term=term, data=_redact(data, _token_key(data)))
            size_bytes += len(data)
            if size_bytes >= BULK_REPLY_BYTES and index < record.index:
                record.index, record.revision = index, 0
                return

    async def base(self, request: ArchiveBaseRequest, call: Call) -> AsyncGenerator[Reply]:
        context, store = self._context, self._context.store
        context.admit(call, for_learners=True)
        await context.read_barrier(call)
        if self._active_bases >= BACKUPS_MAX:
            raise TOO_MANY_REQUESTS.error()
        self._active_bases += 1
        try:
            with closing(store.open_snapshot()) as source:
                started_s, chunks = time.time(), _chunks(source, store.auth.token_key)
                header = ArchiveHeader(
                    origin=self._origin(),
                    index=source.index,
                    revision=store.revision,
                    restored_from=store.base,
                    ack_policy=current_backup_policy(context),
                    labels=current_backup_labels(context),
                )
                yield ArchiveBaseResponse(header=header)
                pieces = paced(chunks, lambda: self._active_bases, store.activity)
                async with aclosing(chunks), aclosing(pieces):
                    async for piece in pieces:
                        yield ArchiveBaseResponse(chunk=piece)
            context.last_backup_unix_s = max(context.last_backup_unix_s, started_s)
        finally:
            self._active_bases -= 1

    def _origin(self) -> ArchiveOrigin:
        context, replica = self._context, self._context.replica
        # The parent is the cluster that this one was restored from. Only the initial members publish it.
        published = (record.parent_cluster_id for record in context.store.published_members().values())
        parent = context.restored_from[0] or max(published, default=0)
        origin = ArchiveOrigin(cluster_id=replica.cluster_id, parent_cluster_id=parent)
        for node_id, member in sorted(replica.members.items()):
            if member.incarnation:
                origin.members.add(id=node_id, incarnation=member.incarnation)
        return origin


async def _chunks(source: SnapshotSource, token_key: bytes) -> AsyncGenerator[bytes]:
    for chunk in source.chunks(None):
        yield _redact(chunk.data, token_key)


def _token_key(command: bytes) -> bytes:
    """Return the token signing key that a command carries; empty if it has none."""
    _, command = split_checked(command)
    if not command.startswith(_AUTH):
        return b""
    try:
        request = AuthCommand.FromString(command[KIND_BYTES:])
    except DecodeError:
        return b""
    return request.token_key or request.enable.token_key


def _redact(data: bytes, token_key: bytes) -> bytes:
    """Replace the token signing key with zeros. The key is 32 random bytes, so it never occurs by chance. No
    command's effect depends on its value, and a backup of the replayed state omits it."""
    return data.replace(token_key, bytes(len(token_key))) if token_key else data
