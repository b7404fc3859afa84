"""The fast path: answers plain puts and gets without an asyncio task for each.

They are most of what clients send, and a task with its coroutines costs more than the put or get itself. What
arrives in one iteration of the event loop is proposed, or read, together. All other requests take the general
path (kv.py), which gives the same answers.

While authentication is enabled, puts wait at the read barrier too, together with the gets (access.py).
"""

from __future__ import annotations

import asyncio
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.auth.state import Auth
from kvstore.errors import PERMISSION_DENIED, SESSION_EXPIRED, TIMEOUT, ApiError
from kvstore.mvcc.ranges import add_items
from kvstore.pb.rpc_pb2 import (
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
)
from kvstore.server.ack_metadata import trailers_of
from kvstore.server.calls import DirectCall
from kvstore.server.context import ApiContext
from kvstore.server.dispatch import as_api_error
from kvstore.server.sessions import tag_of
from kvstore.server.write_batches import REQUEST_BYTES_MAX, TIMEOUT_SPREAD_MAX
from kvstore.validation import (
    check_range,
    is_plain_get,
    is_plain_put,
)
from raft import AckedResult, RaftError

BATCH_MAX: Final = 256
"""The most requests that wait at one read barrier, and are then handled in one batch. This takes 2 ms."""

WAITING_MAX: Final = 65_536
"""The limit for requests that wait at the read barrier, including cancelled ones. It equals
NodeConfig.reads_waiting_max."""


class DirectKv:
    """The fast-path handlers. `put`, `put_in_session` and `get` have the signature of Method.direct."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._open: _Batch | None = None
        """The batch of this iteration of the event loop."""
        self._waiting = 0
        """How many requests wait at the read barrier."""
        self._reading: set[asyncio.Task[None]] = set()

    def put_in_session(self, data: bytes, call: DirectCall) -> bool:
        try:
            return len(data) <= REQUEST_BYTES_MAX and self.put(data, call, tag_of(self._context, data, call))
        except ApiError:
            return False

    def put(self, data: bytes, call: DirectCall, tag: bytes = b"") -> bool:
        context = self._context
        if len(data) > REQUEST_BYTES_MAX or not context.room.is_plenty or context.replica.is_learner:
            return False
        if context.store.alarms or context.differing:
            return False
        try:
            request = PutRequest.FromString(data)
            timeout_s = context.write_timeout_s(call)
        except (ApiError, DecodeError):
            return False
        if request.key.startswith(context.reserved.prefixes):
            return False
        if not context.access.is_open:
            return self._put_checked(request, data, tag, timeout_s, call)
        if not context.write_batches.join(request, data, timeout_s, _Put(context, call), tag):
            return False
        call.when_cancelled(context.write_batches.forget_cancelled)
        return True

    def _put_checked(
        self, request: PutRequest, data: bytes, tag: bytes, timeout_s: float, call: DirectCall
    ) -> bool:
        context = self._context
        if not (context.store.auth.is_enabled and context.replica.leader and is_plain_put(request)):
            return False
        if self._refusal(call, request.key, is_write=True) or (batch := self._join(timeout_s)) is None:
            return False
        batch.puts.append((request, data, tag, call))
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
        if context.store.auth.is_enabled and self._refusal(call, request.key):
            return False
        if request.serializable:
            self._answer(request.key, call, self._header())
            return True
        if (batch := self._join(timeout_s)) is None:
            return False
        batch.gets.append((request.key, call))
        return True

    def _refusal(
        self, call: DirectCall, key: bytes, *, is_write: bool = False, may_have_expired: bool = False
    ) -> ApiError | None:
        """Return the error for a caller that may not read the key, or write it."""
        access = self._context.access
        try:
            permissions = access.permissions(call, may_have_expired=may_have_expired)
        except ApiError as error:
            return error
        return None if access.allows_key(permissions, key, is_write=is_write) else PERMISSION_DENIED.error()

    def _join(self, timeout_s: float) -> _Batch | None:
        """Return the batch for one more request; None if the request must take the general path."""
        if self._waiting >= WAITING_MAX:
            return None
        batch = self._open
        if batch is None or batch.size >= BATCH_MAX:
            batch = self._open = _Batch(timeout_s, self._context.store.auth)
            task = asyncio.ensure_future(self._handle(batch))
            self._reading.add(task)
            task.add_done_callback(self._reading.discard)
        elif abs(timeout_s - batch.timeout_s) > TIMEOUT_SPREAD_MAX * batch.timeout_s:
            return None
        batch.size += 1
        self._waiting += 1
        return batch

    async def _handle(self, batch: _Batch) -> None:
        """Answer the gets and propose the puts, as of a moment after the last of them came."""
        if self._open is batch:
            self._open = None
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + batch.timeout_s
        failure = await self._wait_for_log(batch.timeout_s)
        self._waiting -= batch.size
        has_changed = self._context.store.auth is not batch.auth
        header = self._header()
        for key, call in batch.gets:
            if error := failure or (has_changed and self._refusal(call, key, may_have_expired=True)):
                call.fail(error)
            elif not call.is_over:
                self._answer(key, call, header)
        for put, data, tag, call in batch.puts:
            if error := failure or (
                has_changed and self._refusal(call, put.key, is_write=True, may_have_expired=True)
            ):
                call.fail(error)
            elif not call.is_over:
                self._propose(put, data, tag, deadline_s - now_s(), call)

    def _propose(self, put: PutRequest, data: bytes, tag: bytes, timeout_s: float, call: DirectCall) -> None:
        if timeout_s <= 0:
            call.fail(TIMEOUT.error())
            return
        batches, waiter = self._context.write_batches, _Put(self._context, call)
        if not batches.join(put, data, timeout_s, waiter, tag):
            batches.propose_alone(data, timeout_s, waiter, tag)
        call.when_cancelled(batches.forget_cancelled)

    async def _wait_for_log(self, timeout_s: float) -> ApiError | None:
        """Wait at the read barrier. Return None on success, and otherwise the error for the clients."""
        try:
            await self._context.replica.read_barrier(timeout_s=timeout_s)
        except RaftError as error:
            return self._context.api_error(error)
        except Exception as error:
            return as_api_error("a get", error)
        return None

    def _header(self) -> bytes:
        """Serialize the header once for a batch of gets. Protobuf merges concatenated messages."""
        context = self._context
        return context.with_header(RangeResponse(), context.store.revision).SerializeToString()

    def _answer(self, key: bytes, call: DirectCall, header: bytes) -> None:
        try:
            reply = header + get_now(self._context, key).SerializeToString()
        except Exception as error:
            call.fail(error if isinstance(error, ApiError) else as_api_error("a get", error))
        else:
            call.answer(reply, self._context.hints())


class _Batch:
    """The requests that wait at one read barrier."""

    def __init__(self, timeout_s: float, auth: Auth) -> None:
        self.timeout_s = timeout_s
        self.auth = auth
        """The users and roles against which the first of them was checked."""
        self.size = 0
        self.gets: list[tuple[bytes, DirectCall]] = []
        self.puts: list[tuple[PutRequest, bytes, bytes, DirectCall]] = []


class _Put:
    """Answers a put with its result. Implements kvstore.server.write_batches.Waiter."""

    __slots__ = ("_call", "_context")

    def __init__(self, context: ApiContext, call: DirectCall) -> None:
        self._context = context
        self._call = call

    def done(self) -> bool:
        return self._call.is_over

    def set_result(self, result: AckedResult) -> None:
        if not isinstance(result.result, int):  # the stored response of another request with its fingerprint
            self._call.fail(SESSION_EXPIRED.error())
            return
        response = PutResponse()
        self._context.fill_header(response.header, result.result)
        acks = () if result.state is None else trailers_of(result)
        self._call.answer(response.SerializeToString(), acks + self._context.hints())

    def set_exception(self, exception: Exception) -> None:
        if isinstance(exception, RaftError):
            self._call.fail(self._context.api_error(exception))
        elif isinstance(exception, ApiError):
            self._call.fail(exception)
        else:
            self._call.fail(as_api_error("a put", exception))


def get_now(context: ApiContext, key: bytes) -> RangeResponse:
    """Return the answer for one key as of now, except for its header: one get of LevelDB, without a view."""
    response = RangeResponse()
    stored = context.store.get_nowait(key)
    if stored is not None:
        response.count = 1
        add_items(response, [(key, stored)])
    return response
