"""Watches that deliver every change exactly once and in order, across member and connection failures.

A watch tracks the next revision that it needs. When its member or its connection fails, it resumes from that
revision at another member.

That is right only if the cluster still has the same history. After a loss of data, it counts the same
revisions again, so each new stream is checked first: see `_Continuity`.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Final, Literal

from kvstore.client import connection as wire
from kvstore.client.arguments import StrOrBytes, build, to_bytes
from kvstore.client.connection import Connection, Deadline
from kvstore.client.errors import TOKEN_REJECTED_CODES, ClientError, RequestRefused, refusal_class
from kvstore.client.failover import Failover
from kvstore.client.results import KeyValue, key_value_from
from kvstore.pb import kv_pb2, rpc_pb2

PROGRESS_ID: Final = -1
"""The watch id in the response to a progress request. It covers all watches on the stream."""

PROGRESS_S: Final = 1.0
"""The interval between progress requests while a watch is stale. Not every server answers each one, and etcd
3.5.1 answers too early, before it has sent all events."""

PROBE_ID: Final = 1
"""The id of a watch that is created and cancelled only to get a response. The real watch has the id 0."""


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """A change to one key, or a notice that the watch has become stale or current."""

    kind: Literal["PUT", "DELETE", "STALE", "CURRENT"]
    """STALE and CURRENT occur only with `tell_stale`. STALE means that further changes may be missing because
    the member is unreachable or has no quorum. CURRENT means that all changes acknowledged in the meantime
    have been delivered."""
    kv: KeyValue
    """For DELETE, only `key` and `mod_revision` are set. For STALE and CURRENT, only `mod_revision` is set,
    to the revision up to which all changes were delivered."""
    prev_kv: KeyValue | None
    """The previous version of the key, if it was requested, existed, and is not compacted."""
    has_more: bool
    """Whether another event of the same revision follows."""

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.kv.mod_revision


class HistoryCompacted(RequestRefused):
    """The changes that the watch needs next have been compacted, or the cluster has lost the history that the
    watch was following. Read the keys again, and watch from the revision after that read."""

    def __init__(self, compact_revision: int, reason: str = "") -> None:
        super().__init__(
            f"the history before revision {compact_revision} is compacted, so this watch has missed changes",
            code="OUT_OF_RANGE",
        )
        self.compact_revision = compact_revision
        """The oldest revision from which a watch can start."""
        self.reason = reason
        """The server's reason for not sending the changes, if other than compaction."""


class _HistoryLost(HistoryCompacted):
    """The cluster was restored, or has started again without its data."""

    def __init__(self, revision: int) -> None:
        super().__init__(revision, "the cluster has lost the history that this watch was following")
        self.message = f"{self.reason}: it was restored, or has started again without its data"
        self.args = (self.message,)


async def watch(
    calls: Failover,
    key: StrOrBytes,
    range_end: StrOrBytes = b"",
    *,
    start_revision: int = 0,
    prev_kv: bool = False,
    tell_stale: bool = False,
    timeout_s: float | None = None,
    has_state_at: Callable[[int], Awaitable[bool]] | None = None,
) -> AsyncGenerator[WatchEvent]:
    """See `Client.watch`. A caller with a copy of the keys passes `has_state_at`, which tells whether the
    copy equals the cluster's keys at a revision."""
    create = build(
        rpc_pb2.WatchCreateRequest,
        key=to_bytes("key", key),
        range_end=to_bytes("range_end", range_end),
        start_revision=start_revision,
        prev_kv=prev_kv,
        fragment=True,
        progress_notify=True,  # keeps the resume revision from being compacted while idle
        report_incarnations=True,
    )
    events: list[WatchEvent] = []
    gap, continuity = _Gap(create), _Continuity(calls, create, has_state_at)

    def next_request() -> rpc_pb2.WatchRequest:
        events.clear()  # the fragments of an incomplete revision, which is sent again
        return rpc_pb2.WatchRequest(create_request=create)

    more = gap.ask_progress if tell_stale else None
    async with aclosing(
        calls.subscribe(wire.WATCH, next_request, timeout_s, more, continuity.check)
    ) as responses:
        async for response in responses:
            if response is None:
                if tell_stale and not gap.is_open:
                    gap.is_open = True
                    yield _notice("STALE", create.start_revision - 1)
                continue
            continuity.record(response)
            if response.incarnations and not response.created:
                continue
            if response.watch_id == PROBE_ID:
                if gap.is_closed_by(create.start_revision - 1):
                    yield _notice("CURRENT", create.start_revision - 1)
                continue
            raise_if_canceled(response)
            if response.created:
                create.start_revision = create.start_revision or response.header.revision + 1
                continue
            if response.watch_id == PROGRESS_ID:
                if gap.is_closed_by(response.header.revision):
                    yield _notice("CURRENT", create.start_revision - 1)
                continue
            events += map(_parse_event, response.events)
            if response.fragment:
                continue
            received = tuple(events)
            events.clear()
            last = received[-1].revision if received else response.header.revision
            create.start_revision = max(create.start_revision, last + 1)
            for position, event in enumerate(received, 1):
                has_more = position < len(received) and received[position].revision == event.revision
                yield replace(event, has_more=True) if has_more else event


class _Continuity:
    """What a watch has seen of its cluster's history, which each new stream must continue."""

    def __init__(
        self,
        calls: Failover,
        create: rpc_pb2.WatchCreateRequest,
        has_state_at: Callable[[int], Awaitable[bool]] | None,
    ) -> None:
        self._calls = calls
        self._create = create
        self._has_state_at = has_state_at
        self._cluster_id = 0
        self._incarnations: set[int] = set()
        """The ids of all data directories that members have reported. etcd reports none."""
        self._revision = 0
        """The highest revision that a member has reported. The watch may start at a later one."""

    def record(self, response: rpc_pb2.WatchResponse) -> None:
        if response.header.cluster_id:
            self._revision = max(self._revision, response.header.revision)
        self._incarnations.update(response.incarnations)

    async def check(self, first: rpc_pb2.WatchResponse) -> None:
        """Raise HistoryCompacted if the stream that begins with `first` belongs to another history. Raises
        Unavailable if no member can tell now."""
        if first.canceled:
            return
        known, header = self._incarnations, first.header
        # `etcd grpc-proxy` makes up a header without an id, and a lower revision may only be a member's lag.
        if not header.cluster_id or header.revision < self._revision:
            read = rpc_pb2.RangeRequest(key=self._create.key or b"\0", count_only=True)
            header = (await self._calls.read(wire.RANGE, read)).header
        if (
            self._cluster_id not in (0, header.cluster_id)
            or first.header.cluster_id not in (0, header.cluster_id)
            or header.revision < self._revision
            or (known and first.incarnations and known.isdisjoint(first.incarnations))
            or (self._has_state_at and not await self._has_state_at(self._create.start_revision - 1))
        ):
            raise _HistoryLost(first.header.revision if first.header.cluster_id else header.revision)
        self._cluster_id, self._revision = header.cluster_id, header.revision


class _Gap:
    """The period from the failure of a stream until the next stream has caught up."""

    def __init__(self, create: rpc_pb2.WatchCreateRequest) -> None:
        """Start without a gap. `create` is the watch request, whose `start_revision` the caller advances. The
        user has permission to read its first key."""
        self._create = create
        self._key = create.key or b"\0"
        self.is_open = False
        self._target_revision = 0
        """The revision that the watch must reach to have caught up."""

    async def ask_progress(self, connection: Connection) -> AsyncGenerator[rpc_pb2.WatchRequest]:
        """While there is a gap, send progress requests. Before each, a linearizable read finds the latest
        acknowledged revision and confirms that the member has a majority.

        From 3.5.22 on, etcd ignores progress requests while the watch starts after the store's revision. Such
        a watch has missed nothing, but `watch` can report that only when a response arrives. This method also
        creates and cancels a second watch, which the server always answers.
        """
        read, was_ignored = rpc_pb2.RangeRequest(key=self._key, count_only=True), False
        while self.is_open:
            with suppress(ClientError):
                response = await connection.call(wire.RANGE, read, Deadline(PROGRESS_S), wire.REQUIRE_LEADER)
                self._target_revision = response.header.revision
                yield rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
                if was_ignored and 0 < self._target_revision < self._create.start_revision:
                    yield rpc_pb2.WatchRequest(create_request={"key": self._key, "watch_id": PROBE_ID})
                    yield rpc_pb2.WatchRequest(cancel_request={"watch_id": PROBE_ID})
                was_ignored = True
            await asyncio.sleep(PROGRESS_S)

    def is_closed_by(self, revision: int) -> bool:
        """Close the gap if the watch has caught up by reaching `revision`. Return whether it did."""
        if not self.is_open or not 0 < self._target_revision <= revision:
            return False
        self.is_open, self._target_revision = False, 0
        return True


def _notice(kind: Literal["STALE", "CURRENT"], revision: int) -> WatchEvent:
    return WatchEvent(kind, KeyValue(b"", b"", 0, revision, 0, 0), None, False)


def raise_if_canceled(response: rpc_pb2.WatchResponse) -> None:
    """Raise HistoryCompacted or RequestRefused if the server has ended the watch."""
    if response.compact_revision:
        raise HistoryCompacted(response.compact_revision, response.cancel_reason)
    if response.canceled:
        # etcd formats some reasons as "rpc error: code = ... desc = REASON".
        reason = response.cancel_reason.rpartition(" desc = ")[2] or "the server cancelled the watch"
        raise refusal_class(reason)(reason, code=TOKEN_REJECTED_CODES.get(reason, "CANCELLED"))


def _parse_event(message: kv_pb2.Event) -> WatchEvent:
    prev_kv = key_value_from(message.prev_kv) if message.HasField("prev_kv") else None
    return WatchEvent("DELETE" if message.type else "PUT", key_value_from(message.kv), prev_kv, False)
