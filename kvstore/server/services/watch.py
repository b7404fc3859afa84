"""etcdserverpb.Watch: a client multiplexes its watches over one stream."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from kvstore.auth.permissions import Permissions
from kvstore.errors import COMPACTED, LEARNER_UNSUPPORTED, PERMISSION_DENIED, TOO_MANY_WATCHES, ApiError
from kvstore.mvcc.keys import Span, request_span
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from kvstore.server.requests.access import reconnect_error
from kvstore.server.requests.access_rules import Required
from kvstore.server.requests.calls import BidiMethod, Call, Reply
from kvstore.server.requests.context import ApiContext
from kvstore.watch.stream import KIB, WatchStream, WriteNowait
from kvstore.watch.watcher import Watcher
from raft import RaftError

REFUSED_ID: Final = -1
"""The watch id in the response to a rejected create request."""

DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"

WATCHERS_MAX: Final = 200_000
"""The maximum number of watches per member. Each takes about a kilobyte."""

LARGE_BYTES: Final = 64 * KIB
LARGE_REPLIES_MAX: Final = 64
"""The maximum concurrent writes of replies larger than `LARGE_BYTES`. A thousand clients may be watching the
same megabyte-sized value."""
LARGE_REPLY_S_MAX: Final = 5.0
"""After this time a large reply releases its slot, so that a slow client does not block the others."""

LEADER_WAIT_ELECTIONS: Final = 1.5
"""The number of election timeouts that a new stream waits for a leader, if it requires one. By default this
is shorter than the time after which quorumlog's client tries another member."""


def refusal(reason: str) -> WatchResponse:
    """Return the response to a rejected create request."""
    return WatchResponse(watch_id=REFUSED_ID, created=True, canceled=True, cancel_reason=reason)


def format_cancel_reason(error: ApiError) -> str:
    """Format `error` as a cancel reason in grpc-go's style, as etcd does."""
    return f"rpc error: code = {error.code.name.title().replace('_', '')} desc = {error.message}"


DENIED: Final = format_cancel_reason(PERMISSION_DENIED.error())


class WatchService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._hub = context.watches
        self._large_replies = asyncio.Semaphore(LARGE_REPLIES_MAX)
        self._timer_task: asyncio.Task[None] | None = None
        self._callers: dict[WatchStream, tuple[Call, Permissions]] = {}
        """The call of each stream, with the permissions against which its watches were last checked."""
        self._incarnation_streams: set[WatchStream] = set()
        """The streams that have asked for the members' incarnations."""
        self._last_incarnations: frozenset[int] = frozenset()
        self._checked_auth = context.store.auth
        self._unfollow: Callable[[], None] = lambda: None

    def methods(self) -> list[BidiMethod]:
        return [BidiMethod("/etcdserverpb.Watch/Watch", WatchRequest, self.watch)]

    async def watch(self, requests: AsyncIterator[WatchRequest], call: Call) -> AsyncGenerator[Reply]:
        """Serve a client until it ends the call. It may half-close earlier, as etcd's HTTP gateway does."""
        if call.metadata("hasleader") == "true" and not self._context.replica.leader:
            await self._await_leader()
        if self._context.replica.is_learner:  # with etcd 3.6's status code, the Go client would not reconnect
            raise LEARNER_UNSUPPORTED.error()
        self._context.admit(call)
        permissions = self._context.access.permissions(call, may_have_expired=True)
        stream = self._hub.open(self._direct_writer(call))
        self._callers[stream] = call, permissions
        if self._timer_task is None:
            self._timer_task = asyncio.create_task(self._run_timers())
            self._unfollow = self._context.store.feed.follow_groups(self._recheck_permissions)
        reader = asyncio.create_task(self._read(requests, stream, call))
        try:
            while True:
                await stream.wait_for_reply()
                while (reply := stream.take_reply()) is not None:
                    header = self._context.encoded_header(reply.revision)
                    if reply.size_bytes <= LARGE_BYTES:
                        yield b"".join((header, *reply.parts))
                    else:
                        async with self._large_reply_slot():
                            yield b"".join((header, *reply.parts))
        finally:
            reader.cancel()
            del self._callers[stream]
            self._incarnation_streams.discard(stream)
            self._hub.close(stream)
            if not self._hub.streams:
                self._timer_task.cancel()
                self._timer_task = None
                self._unfollow()

    def _direct_writer(self, call: Call) -> WriteNowait:
        """Return a function that sends events to a waiting client without waking the call's task."""
        write, header = getattr(call, "write_nowait", lambda _: False), self._context.encoded_header

        def write_nowait(revision: int, head: bytes, events: bytes) -> bool:
            return len(events) <= LARGE_BYTES and write(b"".join((header(revision), head, events)))

        return write_nowait

    async def _await_leader(self) -> None:
        """Wait until there is a leader or an election should have finished. etcd's clients abandon a
        watch permanently if they get "no leader"."""
        with suppress(RaftError):
            limit_s = LEADER_WAIT_ELECTIONS * self._context.settings.election_timeout_s
            await self._context.replica.read_barrier(timeout_s=limit_s)

    @asynccontextmanager
    async def _large_reply_slot(self) -> AsyncGenerator[None]:
        """Hold one of the limited slots for writing a large reply."""
        await self._large_replies.acquire()
        holds_slot = True

        def release() -> None:
            nonlocal holds_slot
            if holds_slot:
                holds_slot = False
                self._large_replies.release()

        timer = asyncio.get_running_loop().call_later(LARGE_REPLY_S_MAX, release)
        try:
            yield
        finally:
            timer.cancel()
            release()

    async def _read(self, requests: AsyncIterator[WatchRequest], stream: WatchStream, call: Call) -> None:
        """Answer requests in order, since clients match responses to requests by their order."""
        try:
            async for request in requests:
                await stream.wait_for_room()
                kind = request.WhichOneof("request_union")
                if kind == "create_request":
                    await self._create(request.create_request, stream, call)
                elif kind == "cancel_request":
                    self._cancel(request.cancel_request.watch_id, stream)
                elif kind == "progress_request":
                    self._hub.request_progress(stream)
        except Exception as error:
            stream.fail(error)

    def _cancel(self, watch_id: int, stream: WatchStream) -> None:
        """Cancel a watch and send a confirmation. As in etcd, an unknown id gets no response."""
        was_compacted = stream.forget_compacted(watch_id)
        if (watcher := stream.watchers.get(watch_id)) is not None:
            self._hub.remove(watcher)
        if watcher is not None or was_compacted:
            self._send(stream, WatchResponse(watch_id=watch_id, canceled=True))

    def _send(self, stream: WatchStream, message: WatchResponse) -> None:
        stream.send(self._context.store.revision, message)

    async def _create(self, request: WatchCreateRequest, stream: WatchStream, call: Call) -> None:
        span = request_span(request.key or b"\x00", request.range_end)
        access, reason = self._context.access, ""
        if not await self._may_watch(span, call):
            reason = DENIED
        elif span.is_empty:
            reason = EMPTY_RANGE
        elif request.watch_id and request.watch_id in stream.watchers:
            reason = DUPLICATE_ID
        elif request.start_revision < 0:
            reason = COMPACTED.message
        elif self._hub.watcher_count >= WATCHERS_MAX:
            if not stream.watchers:
                raise TOO_MANY_WATCHES.error()  # so that its client tries another member
            reason = TOO_MANY_WATCHES.message
        if reason:
            self._send(stream, refusal(reason))
            return
        self._recheck_permissions(None)  # all watches of a stream must use the same permissions
        watch_id = request.watch_id or stream.free_id()
        created = WatchResponse(watch_id=watch_id, created=True)
        if request.report_incarnations:
            self._report_incarnations()
            self._incarnation_streams.add(stream)
            created.incarnations.extend(self._last_incarnations)
        self._send(stream, created)
        self._hub.add(
            Watcher(
                stream,
                watch_id,
                span,
                request.start_revision or self._context.store.revision + 1,
                wants_puts=WatchCreateRequest.NOPUT not in request.filters,
                wants_deletes=WatchCreateRequest.NODELETE not in request.filters,
                wants_previous=request.prev_kv,
                allows_fragments=request.fragment,
                wants_progress=request.progress_notify,
                hidden_prefixes=self._context.reserved.prefixes
                if span.overlaps(access.hidden_from(call))
                else (),
            )
        )

    async def _may_watch(self, span: Span, call: Call) -> bool:
        try:
            await self._context.access.authorize(call, Required(scans=[span]), may_have_expired=True)
        except ApiError as error:
            if error.code is not PERMISSION_DENIED.code:
                raise
            return False
        return True

    def _recheck_permissions(self, _: object) -> None:
        """Cancel the watches that a change to users or roles forbids. The store calls this for each group of
        commands, before the hub dispatches its events."""
        access, auth = self._context.access, self._context.store.auth
        if auth is self._checked_auth:
            return
        self._checked_auth = auth
        for stream, (call, checked) in self._callers.items():
            try:
                permissions = access.permissions(call, may_have_expired=True)
            except ApiError as error:
                stream.fail(reconnect_error(error))
                continue
            if permissions == checked:
                continue
            self._callers[stream] = call, permissions
            for watcher in tuple(stream.watchers.values()):
                keys = [watcher.span]
                if not access.allows(
                    permissions, Required(scans=keys) if watcher.hidden_prefixes else Required(reads=keys)
                ):
                    self._hub.remove(watcher)
                    self._send(
                        stream, WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=DENIED)
                    )

    async def _run_timers(self) -> None:
        """Send periodic progress notifications, and those that were requested while there was no leader."""
        settings = self._context.settings
        loop = asyncio.get_running_loop()
        next_notification_s = self._next_notification_s()
        while True:
            await asyncio.sleep(settings.election_timeout_s / 2)
            if self._context.replica.leader:
                self._hub.answer_progress_requests()
            self._report_incarnations()
            if loop.time() >= next_notification_s:
                await self._hub.notify_progress()
                next_notification_s = self._next_notification_s()

    def _report_incarnations(self) -> None:
        """Report any change, so that clients still recognize the cluster once every member is replaced."""
        current = self._context.replica.incarnations
        if current == self._last_incarnations:
            return
        self._last_incarnations = current
        for stream in self._incarnation_streams if current else ():
            self._send(stream, WatchResponse(incarnations=current))

    def _next_notification_s(self) -> float:
        interval_s = self._context.settings.progress_interval_s
        return asyncio.get_running_loop().time() + interval_s * random.uniform(1, 1.1)
