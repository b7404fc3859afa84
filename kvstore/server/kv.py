"""etcdserverpb.KV: Range, Put, DeleteRange, Txn, Compact.

`DirectKv` answers plain puts and gets without a task for each. They are most of what clients send, and a task
with its coroutines costs more than the put or get itself. What arrives in one turn of the event loop is
proposed, or read, together. Requests that want more go the usual way, by `KvService`, where the answers are
the same.
"""

from __future__ import annotations

import asyncio
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.commands import CommandKind
from kvstore.errors import COMPACTED, ApiError
from kvstore.mvcc.deletes import DeferredDelete
from kvstore.mvcc.ranges import RangeResult, add_items, encode_items
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvstore.server.ack_metadata import ACK_KEY, LEADER_ACKED, refuse_ack_options, trailers_of
from kvstore.server.calls import Call, DirectCall, Method, Reply
from kvstore.server.context import REQUEST_BYTES_MAX, TIMEOUT_SPREAD_MAX, ApiContext, as_api_error
from kvstore.slices import run_sliced
from kvstore.store import is_plain_put
from kvstore.validation import (
    check_delete_range,
    check_put,
    check_range,
    check_txn,
    is_read_only,
    is_serializable,
)
from raft import AckedResult, RaftError

SMALL_ITEMS_MAX = 64
SMALL_BYTES_MAX = 64 * 1024
"""Up to here a range's answer is encoded at once."""

GETS_MAX: Final = 256
"""Gets that are answered in one go. This takes 2 ms."""

GETS_WAITING_MAX: Final = 65_536
"""Gets that wait for the log, even if their clients have gone. As many as NodeConfig.reads_waiting_max."""


class KvService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._direct = DirectKv(context)

    def methods(self) -> list[Method]:
        return [
            Method("/etcdserverpb.KV/Range", RangeRequest, self.range, direct=self._direct.get),
            Method("/etcdserverpb.KV/Put", PutRequest, self.put, direct=self._direct.put),
            Method("/etcdserverpb.KV/DeleteRange", DeleteRangeRequest, self.delete_range),
            Method("/etcdserverpb.KV/Txn", TxnRequest, self.txn),
            Method("/etcdserverpb.KV/Compact", CompactionRequest, self.compact),
        ]

    async def range(self, request: RangeRequest, call: Call) -> Reply:
        context = self._context
        context.admit(call, for_learners=request.serializable)
        if call.metadata_under(ACK_KEY):
            refuse_ack_options(call)
        check_range(request)
        if not request.serializable:
            await context.read_barrier(call)
        if is_plain_get(request):
            return get_now(context, request.key)
        result = await context.store.range(request, context.share_for(call))
        response = RangeResponse(count=result.count, more=result.more)
        context.fill_header(response.header, result.revision)
        if _is_small(result):
            add_items(response, result.items)
            return response
        parts = [response.SerializeToString()]
        await run_sliced(encode_items(result.items, parts))
        return b"".join(parts)

    async def put(self, request: PutRequest, call: Call) -> PutResponse:
        context = self._context
        context.admit(call)
        if not is_plain_put(request):
            check_put(request)
        result = await context.propose(CommandKind.PUT, call, request)
        if isinstance(result, int) or result is LEADER_ACKED:
            # Nobody knows the revision of a write that only the leader has acknowledged: 0.
            return context.with_header(PutResponse(), result if isinstance(result, int) else 0)
        assert isinstance(result, PutResponse)
        return context.with_header(result)

    async def delete_range(self, request: DeleteRangeRequest, call: Call) -> DeleteRangeResponse:
        context = self._context
        context.admit(call)
        check_delete_range(request)
        result = await context.propose(CommandKind.DELETE_RANGE, call, request)
        if result is LEADER_ACKED:
            return context.with_header(DeleteRangeResponse())
        if isinstance(result, DeferredDelete):
            # The keys are deleted, for this client as for all. Only counting them takes time.
            deleted = await context.wait_applied(
                context.store.deleted(result),
                call,
                unfinished="the keys are deleted, and still being counted",
            )
            return context.with_header(DeleteRangeResponse(deleted=deleted), result.revision)
        assert isinstance(result, DeleteRangeResponse)
        return context.with_header(result)

    async def txn(self, request: TxnRequest, call: Call) -> TxnResponse:
        context = self._context
        context.admit(call)
        check_txn(request, context.settings.max_txn_ops)
        if is_read_only(request):
            refuse_ack_options(call)
            if not is_serializable(request):
                await context.read_barrier(call)
            response = await context.store.txn(request, context.share_for(call))
        else:
            response = await context.propose(CommandKind.TXN, call, request)
        assert isinstance(response, TxnResponse)
        return context.with_header(response)

    async def compact(self, request: CompactionRequest, call: Call) -> CompactionResponse:
        """Give up the history below a revision. physical: answer when it is gone from this member's disk,
        however long that takes. The client's deadline ends the wait, not the removal."""
        context = self._context
        context.admit(call)
        try:
            revision = await context.propose(CommandKind.COMPACT, call, request)
        except ApiError as error:
            if request.physical and error.message == COMPACTED.message:
                await self._wait_removed(request, call)  # a client that repeats the call waits for this
            raise
        assert isinstance(revision, int)
        if request.physical:
            await self._wait_removed(request, call)
        return context.with_header(CompactionResponse(), revision)

    async def _wait_removed(self, request: CompactionRequest, call: Call) -> None:
        context = self._context
        await context.wait_applied(
            context.store.wait_swept(request.revision),
            call,
            unfinished="the history is compacted, and still being removed from the disk",
        )


def _is_small(result: RangeResult) -> bool:
    items = result.items
    return len(items) <= SMALL_ITEMS_MAX and sum(len(stored) for _, stored in items) <= SMALL_BYTES_MAX


class DirectKv:
    """`put` and `get` fit Method.direct."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._open: _Gets | None = None
        """The gets of this turn."""
        self._waiting = 0
        """How many gets wait for the log."""
        self._reading: set[asyncio.Task[None]] = set()

    def put(self, data: bytes, call: DirectCall) -> bool:
        context = self._context
        if len(data) > REQUEST_BYTES_MAX or not context.room.is_plenty or context.replica.is_learner:
            return False
        try:
            request = PutRequest.FromString(data)
            timeout_s = context.timeout_s(call)
        except (ApiError, DecodeError):
            return False
        if not context.write_batches.join(request, data, timeout_s, _Put(context, call)):
            return False
        call.when_cancelled(context.write_batches.forget_cancelled)
        return True

    def get(self, data: bytes, call: DirectCall) -> bool:
        context = self._context
        if context.replica.is_learner or not context.replica.leader:
            return False
        try:
            request = RangeRequest.FromString(data)
            check_range(request)
            timeout_s = context.timeout_s(call)
        except (ApiError, DecodeError):
            return False
        if not is_plain_get(request):
            return False
        if request.serializable:
            self._answer(request.key, call)
            return True
        if self._waiting >= GETS_WAITING_MAX:
            return False
        gets = self._open
        if gets is None or len(gets.keys) >= GETS_MAX:
            gets = self._open = _Gets(timeout_s)
            task = asyncio.ensure_future(self._read(gets))
            self._reading.add(task)
            task.add_done_callback(self._reading.discard)
        elif abs(timeout_s - gets.timeout_s) > TIMEOUT_SPREAD_MAX * gets.timeout_s:
            return False
        gets.keys.append((request.key, call))
        self._waiting += 1
        return True

    async def _read(self, gets: _Gets) -> None:
        """Answer gets as of a moment after the last of them came."""
        if self._open is gets:
            self._open = None
        failure = await self._wait_for_log(gets.timeout_s)
        self._waiting -= len(gets.keys)
        for key, call in gets.keys:
            if failure is not None:
                call.fail(failure)
            elif not call.is_over:
                self._answer(key, call)

    async def _wait_for_log(self, timeout_s: float) -> ApiError | None:
        """Return when reads are linearizable, or why they are not."""
        try:
            await self._context.replica.read_barrier(timeout_s=timeout_s)
        except RaftError as error:
            return self._context.api_error(error)
        except Exception as error:
            return as_api_error("a get", error)
        return None

    def _answer(self, key: bytes, call: DirectCall) -> None:
        try:
            reply = get_now(self._context, key).SerializeToString()
        except Exception as error:
            call.fail(error if isinstance(error, ApiError) else as_api_error("a get", error))
        else:
            call.answer(reply)


class _Gets:
    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.keys: list[tuple[bytes, DirectCall]] = []


class _Put:
    """Answers a put with its result. Fits kvstore.server.context.Waiter."""

    __slots__ = ("_call", "_context")

    def __init__(self, context: ApiContext, call: DirectCall) -> None:
        self._context = context
        self._call = call

    def done(self) -> bool:
        return self._call.is_over

    def set_result(self, result: AckedResult) -> None:
        assert isinstance(result.result, int)
        response = PutResponse()
        self._context.fill_header(response.header, result.result)
        self._call.answer(response.SerializeToString(), () if result.state is None else trailers_of(result))

    def set_exception(self, exception: Exception) -> None:
        if isinstance(exception, RaftError):
            self._call.fail(self._context.api_error(exception))
        else:
            self._call.fail(as_api_error("a put", exception))


def is_plain_get(request: RangeRequest) -> bool:
    """True if `request` asks for the newest version of one key, and for nothing else."""
    return not (
        request.range_end
        or request.revision > 0
        or request.keys_only
        or request.count_only
        or request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def get_now(context: ApiContext, key: bytes) -> RangeResponse:
    """Return the answer for one key as of now: that is one get of LevelDB, without a view."""
    response = RangeResponse()
    stored = context.store.get_nowait(key)
    if stored is not None:
        response.count = 1
        add_items(response, [(key, stored)])
    context.fill_header(response.header, context.store.revision)
    return response
