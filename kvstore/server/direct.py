"""The fast path: answers plain puts and gets without an asyncio task for each.

They are most of what clients send, and a task with its coroutines costs more than the put or get itself. What
arrives in one iteration of the event loop is proposed, or read, together. All other requests take the general
path (kv.py), which gives the same answers.
"""

from __future__ import annotations

import asyncio
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.errors import ApiError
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
from kvstore.server.write_batches import REQUEST_BYTES_MAX, TIMEOUT_SPREAD_MAX
from kvstore.validation import (
    check_range,
    is_plain_get,
)
from raft import AckedResult, RaftError

GETS_MAX: Final = 256
"""The most gets that are answered in one batch. This takes 2 ms."""

GETS_WAITING_MAX: Final = 65_536
"""The limit for gets that wait at the read barrier, including cancelled ones. It equals
NodeConfig.reads_waiting_max."""


class DirectKv:
    """The fast-path handlers. `put` and `get` have the signature of Method.direct."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._open: _Gets | None = None
        """The batch of gets of this iteration of the event loop."""
        self._waiting = 0
        """How many gets wait at the read barrier."""
        self._reading: set[asyncio.Task[None]] = set()

    def put(self, data: bytes, call: DirectCall) -> bool:
        context = self._context
        if len(data) > REQUEST_BYTES_MAX or not context.room.is_plenty or context.replica.is_learner:
            return False
        if context.store.alarms or context.differing:
            return False
        try:
            request = PutRequest.FromString(data)
            timeout_s = context.timeout_s(call)
        except (ApiError, DecodeError):
            return False
        if request.key.startswith(context.reserved.prefixes):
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
        """Wait at the read barrier. Return None on success, and otherwise the error for the clients."""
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
    """Answers a put with its result. Implements kvstore.server.write_batches.Waiter."""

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


def get_now(context: ApiContext, key: bytes) -> RangeResponse:
    """Return the answer for one key as of now: that is one get of LevelDB, without a view."""
    response = RangeResponse()
    stored = context.store.get_nowait(key)
    if stored is not None:
        response.count = 1
        add_items(response, [(key, stored)])
    context.fill_header(response.header, context.store.revision)
    return response
