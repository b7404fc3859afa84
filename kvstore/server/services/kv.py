"""etcdserverpb.KV, and its writes in quorumlogpb.Sessions.

This general path can serve any request, but small requests usually take the fast path in fast_path.py.
The two differ only in how they check a request and wait: both propose small writes through write_batches.py,
and respond through responses.py.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from google.protobuf.message import Message

from kvstore.commands import CommandKind
from kvstore.errors import COMPACTED, ApiError
from kvstore.mvcc.keys import request_span
from kvstore.mvcc.ranges import RESPONSE_BYTES_MAX, encode_items, encoded_items
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
)
from kvstore.results import DeferredDelete
from kvstore.server.requests import sessions
from kvstore.server.requests.ack_metadata import ACK_KEY, refuse_ack_options
from kvstore.server.requests.calls import BULK_REPLY_BYTES, AnyMethod, Call, Method, Reply, StreamMethod
from kvstore.server.requests.context import ApiContext
from kvstore.server.requests.fast_path import FastPathKv
from kvstore.server.requests.reserved import SPARED_TRAILER
from kvstore.server.requests.responses import (
    get_response,
    small_range_response,
    unmet_write_error,
    write_response,
)
from kvstore.slices import Sliced, run_sliced
from kvstore.state import ValueUnavailable
from kvstore.validation import (
    check_delete_range,
    check_put,
    check_range,
    check_range_stream,
    check_txn,
    highest_revision,
    is_plain_get,
    is_read_only,
    is_serializable,
)
from raft import PolicyUnmet

THREADED_JOIN_BYTES: Final = 4 * 1024 * 1024
"""A response of at least this size is joined in a thread, where `bytes.join` releases the GIL."""

STREAM_PAGE_KEYS: Final = 2048
"""The maximum keys per RangeStream message, which is encoded without yielding to the event loop."""


class KvService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._fast_path = FastPathKv(context)

    def methods(self) -> list[AnyMethod]:
        return [
            Method(
                "/etcdserverpb.KV/Range",
                RangeRequest,
                self.range,
                fast_path=self._fast_path.get,
                is_read=lambda _: True,
            ),
            StreamMethod("/etcdserverpb.KV/RangeStream", RangeRequest, self.range_stream, is_bulk=True),
            *self._writes("Put", CommandKind.PUT, PutRequest, self.put),
            *self._writes("DeleteRange", CommandKind.DELETE_RANGE, DeleteRangeRequest, self.delete_range),
            *self._writes("Txn", CommandKind.TXN, TxnRequest, self.txn),
            Method("/etcdserverpb.KV/Compact", CompactionRequest, self.compact),
        ]

    def _writes(
        self,
        name: str,
        kind: CommandKind,
        request_type: type[Message],
        write: Callable[..., Awaitable[Reply]],
    ) -> tuple[Method, Method]:
        """Return etcd's method for a kind of write, and its session variant."""

        def in_session(request: Message, call: Call) -> Awaitable[Reply]:
            self._context.admit(call)
            return write(request, call, sessions.session_tag(self._context, call.request_bytes, call))

        def is_read(request: bytes) -> bool:
            return kind == CommandKind.TXN and is_read_only(TxnRequest.FromString(request))

        path, fast_path = f"/etcdserverpb.KV/{name}", self._fast_path
        return (
            Method(path, request_type, write, fast_path=partial(fast_path.write, kind), is_read=is_read),
            Method(
                sessions.PATH + name,
                request_type,
                in_session,
                fast_path=partial(fast_path.write_in_session, kind),
                counted_as=path,
                is_read=is_read,
            ),
        )

    async def _begin_read(self, request: RangeRequest, call: Call) -> None:
        """Check a read, and wait until the state is recent enough for it."""
        context = self._context
        context.admit(call, for_learners=request.serializable)
        if call.metadata_under(ACK_KEY):
            refuse_ack_options(call)
        check_range(request)
        if request.serializable:
            await context.wait_for_revision(request.revision, call)
        else:
            await context.read_barrier(call)
        if hints := context.read_hints():
            call.set_trailers(hints)

    async def range(self, request: RangeRequest, call: Call) -> Reply:
        context = self._context
        await self._begin_read(request, call)
        if is_plain_get(request):
            with suppress(ValueUnavailable):  # `store.range` waits for the value's repair
                return get_response(context, request.key)
        hidden = context.access.hidden_from(call)
        if not request_span(request.key, request.range_end).overlaps(hidden):
            if context.store.looks_small(request) and (reply := await run_sliced(self._small_range(request))):
                return reply
        page_bytes = RESPONSE_BYTES_MAX if request.limit > 0 else 0
        share = context.share_for(call)
        result = await share.run(
            lambda: context.store.range(request, share, context.access.hidden_from(call), page_bytes)
        )
        response = RangeResponse(count=result.count, more=result.more)
        context.fill_header(response.header, result.revision)
        parts = [response.SerializeToString()]
        await run_sliced(encode_items(result.items, parts), context.store.activity)
        if sum(map(len, parts)) >= THREADED_JOIN_BYTES:
            return await asyncio.to_thread(b"".join, parts)
        return b"".join(parts)

    async def range_stream(self, request: RangeRequest, call: Call) -> AsyncGenerator[Reply]:
        """Like `range`, but in pages at one revision. Only the last page has the header, `count` and `more`.

        Nothing is pinned while the client reads, so a compaction can end the stream, as in etcd.
        """
        context = self._context
        check_range_stream(request)
        await self._begin_read(request, call)
        keys_left = request.limit if request.limit > 0 else sys.maxsize
        first = None
        while True:
            request.limit = min(keys_left, STREAM_PAGE_KEYS)
            hidden = context.access.hidden_from(call)
            page = await context.store.range(request, hidden=hidden, page_bytes=BULK_REPLY_BYTES)
            first = first or page._replace(items=[])
            keys_left -= len(page.items)
            reply = RangeStreamResponse()
            response = reply.range_response
            response.MergeFromString(encoded_items(page.items))
            if not (page.more and keys_left):
                break
            yield reply
            await asyncio.sleep(0)
            request.key = page.items[-1][0] + b"\x00"
            if request.revision <= 0:
                request.revision = first.revision
        response.count, response.more = first.count, page.more
        context.fill_header(response.header, first.revision)
        yield reply

    def _small_range(self, request: RangeRequest) -> Sliced[bytes | None]:
        """Serve a small range directly if possible. It is sliced so that bursts do not starve the loop."""
        yield from ()
        return small_range_response(self._context, request.SerializeToString())

    async def put(self, request: PutRequest, call: Call, tag: bytes = b"") -> Reply:
        self._context.admit(call)
        check_put(request)
        return await self._write(CommandKind.PUT, request, call, tag)

    async def delete_range(self, request: DeleteRangeRequest, call: Call, tag: bytes = b"") -> Reply:
        self._context.admit(call)
        check_delete_range(request)
        return await self._write(CommandKind.DELETE_RANGE, request, call, tag)

    async def txn(self, request: TxnRequest, call: Call, tag: bytes = b"") -> Reply:
        context = self._context
        context.admit(call)
        check_txn(request, context.settings.max_txn_ops)
        if not is_read_only(request):
            return await self._write(CommandKind.TXN, request, call, tag)
        refuse_ack_options(call)
        if is_serializable(request):
            await context.wait_for_revision(highest_revision(request), call)
        else:
            await context.read_barrier(call)
        share = context.share_for(call)
        return context.with_header(await share.run(lambda: context.store.txn(request, share)))

    async def _write(self, kind: CommandKind, request: Message, call: Call, tag: bytes) -> Reply:
        """Propose a checked write and return its response. `tag` is its session tag, if any."""
        context = self._context
        try:
            result = await context.propose(kind, call, request, tag=tag)
        except ApiError as error:
            if isinstance(unmet := error.__cause__, PolicyUnmet):
                failure = unmet_write_error(context, kind, unmet)
                failure.trailers += tuple(pair for pair in error.trailers if pair[0] == SPARED_TRAILER)
                raise failure from unmet
            raise
        if isinstance(result, DeferredDelete):
            deleted = await context.wait_applied(
                context.store.deleted(result),
                call,
                unfinished=f"the keys were deleted but are still being counted (revision {result.revision})",
            )
            result = context.with_header(DeleteRangeResponse(deleted=deleted), result.revision)
        return write_response(context, kind, result)

    async def compact(self, request: CompactionRequest, call: Call) -> CompactionResponse:
        """Compact the history below a revision. With `physical`, respond once it is removed from this
        member's disk, however long that takes. The client's deadline ends the wait, not the removal."""
        context = self._context
        context.admit(call)
        try:
            revision = await context.propose_idempotent(CommandKind.COMPACT, call, request, COMPACTED)
        except ApiError as error:
            if request.physical and error.message == COMPACTED.message:
                await self._wait_removed(request, call)  # a client that retries the call waits for this
            raise
        if request.physical:
            await self._wait_removed(request, call)
        return context.with_header(CompactionResponse(), revision)

    async def _wait_removed(self, request: CompactionRequest, call: Call) -> None:
        context = self._context
        await context.wait_applied(
            context.store.wait_swept(request.revision),
            call,
            unfinished="the history was compacted but is still being removed from disk",
        )
