"""The fast path, which serves small reads and single-key writes without an asyncio task per request.

These make up most client traffic, and a task with its coroutines costs more than the request itself. Requests
that arrive in the same event loop iteration are proposed or read together. All other requests take the
general path (kv.py), which returns the same responses.

While authentication is enabled, this path handles only plain puts and gets. The puts are checked
optimistically, or else wait at the read barrier too (access.py). Other writes take the general path, and are
batched there.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from google.protobuf.message import DecodeError

from kvstore.auth.checked import Precondition, was_skipped
from kvstore.auth.state import Auth
from kvstore.commands import CommandKind
from kvstore.errors import PERMISSION_DENIED, TIMEOUT, ApiError
from kvstore.pb.rpc_pb2 import (
    PutRequest,
    RangeRequest,
)
from kvstore.results import Result
from kvstore.server.requests.ack_metadata import ACK_KEY, ack_trailers
from kvstore.server.requests.calls import DirectCall
from kvstore.server.requests.context import ApiContext
from kvstore.server.requests.dispatch import as_api_error
from kvstore.server.requests.reserved import REPAIR_KEY
from kvstore.server.requests.responses import (
    encoded_write_response,
    get_response,
    small_range_response,
    unmet_write_error,
)
from kvstore.server.requests.sessions import session_tag
from kvstore.server.requests.write_batches import REQUEST_BYTES_MAX, Write, timeout_bucket
from kvstore.slices import Sliced, run_sliced
from kvstore.state import ValueUnavailable
from kvstore.validation import (
    check_range,
    is_plain_get,
)
from raft import AckedResult, PolicyUnmet, RaftError

BATCH_MAX: Final = 256
"""The maximum number of requests that share one read barrier. Handling such a batch takes 2 ms."""

WAITING_MAX: Final = 65_536
"""The limit on requests at the read barrier, even if cancelled. Equal to NodeConfig.reads_waiting_max."""


def allows_fast_path(metadata_key: str) -> bool:
    """Return False for the metadata that only the general path interprets.

    The fast path itself honours credentials, sessions and `hasleader`. The server ignores other metadata,
    such as tracing and proxy headers.
    """
    return not metadata_key.startswith(ACK_KEY) and metadata_key != REPAIR_KEY


class FastPathKv:
    """The fast-path handlers. They match Method.fast_path, except that writes take their kind first."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._open: dict[int, _BarrierGroup] = {}
        """The open batches of the current event loop iteration, by `timeout_bucket`."""
        self._waiting_at_barrier = 0
        self._range_tasks: set[asyncio.Task[None]] = set()

    def write_in_session(self, kind: CommandKind, data: bytes, call: DirectCall) -> bool:
        if len(data) > REQUEST_BYTES_MAX:
            return False
        try:
            tag = session_tag(self._context, data, call)
        except ApiError:
            return False
        return self.write(kind, data, call, tag)

    def write(self, kind: CommandKind, data: bytes, call: DirectCall, tag: bytes = b"") -> bool:
        context = self._context
        if not (context.admits_any_call() and context.admits_any_write(len(data))):
            return False
        batch_kind = context.write_batches.validate(kind, data)
        if batch_kind is None:
            return False
        try:
            timeout_s = context.write_timeout_s(call)
        except ApiError:
            return False
        if context.access.is_open:
            write = Write(batch_kind, kind, data, tag, None, timeout_s, _Responder(context, kind, call))
            context.write_batches.propose(write)
            return True
        if not (context.store.auth.is_enabled and batch_kind == CommandKind.PUTS):
            return False
        key = PutRequest.FromString(data).key
        if self._permission_error(call, key, is_write=True):
            return False
        if context.access.is_optimistic:
            self._propose_put(data, tag, timeout_s, call, Precondition(context.store.auth.revision))
            return True
        if (batch := self._join_batch(timeout_s)) is None:
            return False
        batch.puts.append((key, data, tag, call))
        return True

    def get(self, data: bytes, call: DirectCall) -> bool:
        context = self._context
        if not context.admits_any_call():
            return False
        try:
            request = RangeRequest.FromString(data)
            check_range(request)
            timeout_s = context.timeout_s(call)
        except ApiError, DecodeError:
            return False
        if not is_plain_get(request):
            return self._range(request, data, timeout_s, call)
        if context.store.auth.is_enabled and self._permission_error(call, request.key):
            return False
        if request.serializable:
            return self._answer(request.key, call)
        if (batch := self._join_batch(timeout_s)) is None:
            return False
        batch.gets.append((request.key, call))
        context.store.prefetch(request.key)
        return True

    def _range(self, request: RangeRequest, data: bytes, timeout_s: float, call: DirectCall) -> bool:
        store = self._context.store
        if request.serializable or store.auth.is_enabled or not store.looks_small(request):
            return False
        if (batch := self._join_batch(timeout_s)) is None:
            return False
        batch.ranges.append((data, call))
        if not (request.keys_only or request.count_only):
            store.prefetch(request.key, request.range_end, request.limit)
        return True

    def _permission_error(
        self, call: DirectCall, key: bytes, *, is_write: bool = False, may_have_expired: bool = False
    ) -> ApiError | None:
        """Return an error if the caller may not read the key (or write it, if `is_write`)."""
        access = self._context.access
        try:
            permissions = access.permissions(call, may_have_expired=may_have_expired)
        except ApiError as error:
            return error
        return None if access.allows_key(permissions, key, is_write=is_write) else PERMISSION_DENIED.error()

    def _join_batch(self, timeout_s: float) -> _BarrierGroup | None:
        """Return the batch for one more request; None if the request must take the general path."""
        if self._waiting_at_barrier >= WAITING_MAX:
            return None
        bucket = timeout_bucket(timeout_s)
        batch = self._open.get(bucket)
        if batch is None or batch.size >= BATCH_MAX:
            batch = self._open[bucket] = _BarrierGroup(timeout_s, self._context.store.auth, self._handle)
            asyncio.get_running_loop().call_soon(self._close, bucket, batch)
        batch.size += 1
        self._waiting_at_barrier += 1
        return batch

    def _close(self, bucket: int, batch: _BarrierGroup) -> None:
        """Close a batch to new requests, since the barrier must start after the last one arrived."""
        if self._open.get(bucket) is batch:  # a full batch may have been replaced already
            del self._open[bucket]
        try:
            self._wait_for_log(batch)
        except Exception as error:
            batch.set_exception(error)

    def _wait_for_log(self, batch: _BarrierGroup) -> None:
        self._context.replica.read_barrier_for(batch, timeout_s=batch.timeout_s)

    def _handle(self, batch: _BarrierGroup, error: Exception | None) -> None:
        """Propose the puts and answer the reads, or fail them with the error of their read barrier."""
        self._waiting_at_barrier -= batch.size
        if error is not None:
            failure = _client_error(self._context, "a get", error)
            for _, _, _, call in batch.puts:
                call.fail(failure)
            for _, call in batch.gets + batch.ranges:
                call.fail(failure)
            return
        self._context.access.has_caught_up = True
        for key, data, tag, call in batch.puts:
            if refusal := self._recheck_permission(batch, call, key, is_write=True):
                call.fail(refusal)
            elif (left_s := batch.timeout_s - batch.waited_s()) <= 0:
                call.fail(TIMEOUT.error())
            elif not self._context.admits_any_write(len(data)):
                call.fall_back(batch.waited_s())
            elif not call.is_over:
                self._propose_put(data, tag, left_s, call)
        for key, call in batch.gets:
            if refusal := self._recheck_permission(batch, call, key):
                call.fail(refusal)
            elif not self._answer(key, call):
                call.fall_back(batch.waited_s())
        if batch.ranges:
            task = asyncio.create_task(run_sliced(self._answer_ranges(batch)))
            self._range_tasks.add(task)
            task.add_done_callback(self._range_tasks.discard)

    def _recheck_permission(
        self, batch: _BarrierGroup, call: DirectCall, key: bytes, *, is_write: bool = False
    ) -> ApiError | None:
        """Recheck a request if users or roles changed while it waited."""
        if self._context.store.auth is batch.auth:
            return None
        return self._permission_error(call, key, is_write=is_write, may_have_expired=True)

    def _propose_put(
        self,
        data: bytes,
        tag: bytes,
        timeout_s: float,
        call: DirectCall,
        precondition: Precondition | None = None,
    ) -> None:
        """Propose a plain put whose permissions have been checked."""
        context, kind = self._context, CommandKind.PUT
        responder = (_Responder if precondition is None else _OptimisticResponder)(context, kind, call)
        context.write_batches.propose(
            Write(CommandKind.PUTS, kind, data, tag, precondition, timeout_s, responder)
        )

    def _answer(self, key: bytes, call: DirectCall) -> bool:
        """Answer a get. Return False if the value is damaged or the client is slow, which needs a wait."""
        context = self._context
        try:
            reply = get_response(context, key)
        except ValueUnavailable:
            return False
        except Exception as error:
            call.fail(_client_error(context, "a get", error))
        else:
            if not call.has_room_for(reply):
                return False
            call.answer(reply, context.read_hints())
        return True

    def _answer_ranges(self, batch: _BarrierGroup) -> Sliced[None]:
        context, store = self._context, self._context.store
        for data, call in batch.ranges:
            try:
                reply = None if store.auth.is_enabled or call.is_over else small_range_response(context, data)
            except Exception as error:
                call.fail(_client_error(context, "a range", error))
                continue
            if reply is None or not call.has_room_for(reply):
                call.fall_back(batch.waited_s())
            else:
                call.answer(reply, context.read_hints())
            yield


def _client_error(context: ApiContext, where: str, error: Exception) -> ApiError:
    if isinstance(error, RaftError):
        return context.api_error(error)
    return error if isinstance(error, ApiError) else as_api_error(where, error)


class _BarrierGroup:
    """The requests that wait at one read barrier. Implements kvstore.replica.Waiter."""

    def __init__(
        self, timeout_s: float, auth: Auth, handle: Callable[[_BarrierGroup, Exception | None], None]
    ) -> None:
        self._handle = handle
        self._started_s = asyncio.get_running_loop().time()
        self.timeout_s = timeout_s
        self.auth = auth
        """The users and roles against which the first request was checked."""
        self.size = 0
        self.gets: list[tuple[bytes, DirectCall]] = []
        self.ranges: list[tuple[bytes, DirectCall]] = []
        self.puts: list[tuple[bytes, bytes, bytes, DirectCall]] = []
        """The key, serialized request, session tag and call of each put."""

    def waited_s(self) -> float:
        return asyncio.get_running_loop().time() - self._started_s

    def done(self) -> bool:
        return False  # requests count as waiting until the barrier ends, even if their clients disconnect

    def set_result(self, _: None) -> None:
        if self.size == 1:
            self._handle(self, None)
        else:  # hundreds of responses would delay the messages that the node is about to send
            asyncio.get_running_loop().call_soon(self._handle, self, None)

    def set_exception(self, exception: Exception) -> None:
        self._handle(self, exception)


class _Responder:
    """Answers a write with its result. Implements kvstore.replica.Waiter."""

    __slots__ = ("_call", "_context", "_kind")

    def __init__(self, context: ApiContext, kind: CommandKind, call: DirectCall) -> None:
        self._context = context
        self._kind = kind
        self._call = call

    def done(self) -> bool:
        return self._call.is_over

    def set_result(self, result: AckedResult) -> None:
        context = self._context
        try:
            response = encoded_write_response(context, self._kind, cast(Result, result.result))
        except ApiError as error:
            self._call.fail(error)
            return
        acks = () if result.state is None else ack_trailers(result)
        self._call.answer(response, acks + context.hints())

    def set_exception(self, exception: Exception) -> None:
        if isinstance(exception, PolicyUnmet):
            self._call.fail(unmet_write_error(self._context, self._kind, exception))
        else:
            self._call.fail(_client_error(self._context, "a write", exception))


class _OptimisticResponder(_Responder):
    """Hands a write to the general path if it was skipped because users or roles changed."""

    __slots__ = ("_started_s",)

    def __init__(self, context: ApiContext, kind: CommandKind, call: DirectCall) -> None:
        super().__init__(context, kind, call)
        self._started_s = asyncio.get_running_loop().time()

    def set_exception(self, exception: Exception) -> None:
        if was_skipped(exception):
            self._call.fall_back(asyncio.get_running_loop().time() - self._started_s)
        else:
            super().set_exception(exception)
