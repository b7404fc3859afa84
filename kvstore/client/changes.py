"""Reads the changes between two revisions with a bounded watch, and finds the keys that changed.

A watch never signals that it has nothing more to send, so the reader stops on one of these conditions:

* An event arrives at or after the last revision.
* A progress notification arrives for such a revision. This is reliable in quorumlog, and in etcd from 3.4.31
  and 3.5.13 on. In earlier releases of etcd, notifications can overtake events.
* One of those earlier releases sends a batch of fewer than 1000 revisions. Such a batch contains every change
  up to the revision in its header.
* The watch reaches the range's last change, as found by range reads. This works with any server, but is slow
  if that change is old.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from typing import Final

from kvstore.client import connection as wire
from kvstore.client.connection import Connection, Deadline
from kvstore.client.errors import COMPACTED_TEXT, ClientError, RequestRefused, is_too_large
from kvstore.client.failover import Failover
from kvstore.client.interface import BasicClient
from kvstore.client.operations import TXN_OPERATIONS_MAX, Range, Txn
from kvstore.client.results import KeyValue, RangeResult, key_value_from
from kvstore.client.watch import PROGRESS_ID, raise_if_canceled
from kvstore.key_ranges import KeyRange
from kvstore.pb import rpc_pb2

SCAN_TIMEOUT_S: Final = 60.0
"""The minimum timeout for reading a range at an old revision. However small the page, the server counts every
key in the range, which takes seconds for a million keys."""

SCAN_PAGE_KEYS: Final = 10_000
"""The page size for keys-only scans. etcd recounts the rest of the range for each page."""

_PROGRESS_INTERVAL_S: Final = 0.1
"""The interval between progress requests. etcd drops requests that arrive while a watch catches up."""

_READ_FALLBACK_DELAY_S: Final = 0.15
"""How long to wait for the watch to finish before falling back to range reads. etcd sends a batch of
history every 100 ms."""

_OLD_BATCH_REVISIONS_MAX: Final = 1000
"""`watchBatchMaxRevs` in the etcd releases that send progress notifications too early."""

_COUNTED_KEYS_MAX: Final = 1_000_000
"""The maximum number of keys that one request makes the server count."""

NARROWING_S_MAX: Final = 2.0
"""The timeout of the watch in `narrow_ranges`. That watch is only an optimization: if it times out, every key
in the range is compared instead."""

NARROWING_BYTES_MAX: Final = 4 * 1024 * 1024
"""The narrowing watch's response size limit. etcd adds up to a thousand later revisions to a response."""


class HistoryReader:
    """A reader of the store's contents at earlier revisions."""

    def __init__(
        self,
        client: BasicClient,
        connect: Callable[[int], AbstractAsyncContextManager[Failover]],
        timeout_s: float,
    ) -> None:
        """Read through `client`. `connect` opens connections for a watch, given a response size limit."""
        self.client = client
        self._connect = connect
        self.timeout_s = timeout_s
        self._scan_timeout_s = max(timeout_s, SCAN_TIMEOUT_S)

    async def newest_revision(self, key: bytes) -> int:
        """Return the store's current revision. `key` can be any key that the user may read."""
        return (await self.client.range(key, count_only=True, timeout_s=self.timeout_s)).header.revision

    async def is_retained(self, key: bytes, revision: int) -> bool:
        """Return whether `revision` is still readable. `key` can be any key that the user may read."""
        try:
            await self.client.range(key, revision=revision, count_only=True, timeout_s=self.timeout_s)
        except RequestRefused as error:
            if error.message != COMPACTED_TEXT:
                raise
            return False
        return True

    async def kvs(
        self, key: bytes, range_end: bytes, revision: int, *, keys_only: bool = False
    ) -> AsyncGenerator[KeyValue]:
        """Yield the keys of a range at `revision` (0 for the newest), in ascending order."""
        async for page in self.client.range_pages(
            key,
            range_end,
            page_keys=SCAN_PAGE_KEYS if keys_only else TXN_OPERATIONS_MAX,
            revision=revision,
            keys_only=keys_only,
            timeout_s=self._scan_timeout_s,
        ):
            for kv in page.kvs:
                yield kv

    async def read(self, keys: Sequence[bytes], revision: int) -> dict[bytes, KeyValue]:
        """Return the `keys` that exist at `revision` (0 for the newest). They must be in ascending order and
        should be close together, since all keys between them are read too."""
        if not keys:
            return {}
        wanted = set(keys)
        return {kv.key: kv async for kv in self.kvs(*covering_range(keys), revision) if kv.key in wanted}

    async def changes(
        self, keys: KeyRange, after: int, until: int, *, response_bytes_max: int, fragment: bool = False
    ) -> AsyncGenerator[KeyValue]:
        """Yield a range's changes in the revisions (after, until], in order. A delete has version 0. Raises
        HistoryCompacted, or RequestRefused with COMPACTED_TEXT or for an oversized response.

        `fragment` lets the server split large responses. It is a last resort: in etcd, the cost is quadratic
        in the number of events per fragment, about a minute for 100,000 deletes.
        """
        create_request = rpc_pb2.WatchCreateRequest(key=keys[0], range_end=keys[1], fragment=fragment)
        async with (
            self._connect(response_bytes_max) as calls,
            aclosing(self._watch(calls, create_request, after, until)) as changes,
        ):
            async for kv in changes:
                yield kv

    async def _watch(
        self, calls: Failover, request: rpc_pb2.WatchCreateRequest, after: int, until: int
    ) -> AsyncGenerator[KeyValue]:
        yielded = 0  # events yielded from revision `after + 1`, which the next stream resends
        while after < until:
            request.start_revision = after + 1
            detector, received = _EndDetector(self, request, until), 0
            stream = calls.subscribe(
                wire.WATCH, detector.watch_request, self.timeout_s, detector.ask_progress
            )
            async with aclosing(stream):
                async for response in stream:
                    if response is None:
                        break  # `subscribe` would wait for a member forever
                    raise_if_canceled(response)
                    for event in response.events:
                        if event.kv.mod_revision > until:
                            return
                        if event.kv.mod_revision > after + 1:
                            after, received, yielded = event.kv.mod_revision - 1, 0, 0
                        received += 1
                        if received > yielded:
                            yielded = received
                            yield key_value_from(event.kv)
                    if response.events and not response.fragment:
                        after, received, yielded = after + 1, 0, 0
                    if detector.is_reached(response, after):
                        return
            await asyncio.sleep(_PROGRESS_INTERVAL_S)

    async def last_change(self, key: bytes, range_end: bytes, after: int, until: int) -> int:
        """Return the last revision up to `until` that changed a range, but at least `after`.

        A put is visible in its key's mod_revision. A revision that only deleted keys is found by comparing
        the range's key counts at successive revisions.
        """
        count = 0
        async for kv in self.kvs(key, range_end, until, keys_only=True):
            count, after = count + 1, max(after, kv.mod_revision)
        step = max(1, min(TXN_OPERATIONS_MAX, _COUNTED_KEYS_MAX // (count + 1)))
        while until > after:
            revisions = range(until - 1, after - 1, -1)[:step]
            counts = Txn().then(
                *(Range(key, range_end, revision=each, count_only=True) for each in revisions)
            )
            try:
                result = await self.client.txn(counts, timeout_s=self._scan_timeout_s)
            except RequestRefused as error:
                if step == 1 or not is_too_large(error):
                    raise
                step //= 2
                continue
            for earlier in result.responses:
                assert isinstance(earlier, RangeResult)
                if earlier.count != count:
                    return until
                until -= 1
        return after


class _EndDetector:
    """Detects when a stream has delivered all changes up to a revision."""

    def __init__(self, reader: HistoryReader, request: rpc_pb2.WatchCreateRequest, until: int) -> None:
        self._reader = reader
        self._create_request = request
        self._target_revision = until
        """The revision to wait for. It is lowered to the range's last change, once that is known."""
        self._has_ordered_progress: bool | None = None
        """None while the server's version is unknown."""
        self._failure: ClientError | None = None
        self._batch_revisions: set[int] = set()
        self._batch_revision = 0
        """The header revision of the last batch that was smaller than etcd's batch limit."""

    def watch_request(self) -> rpc_pb2.WatchRequest:
        return rpc_pb2.WatchRequest(create_request=self._create_request)

    def is_reached(self, response: rpc_pb2.WatchResponse, delivered: int) -> bool:
        """Return whether the stream is complete after `response`. `delivered` is the last full revision."""
        self._batch_revisions.update(event.kv.mod_revision for event in response.events)
        if response.events and not response.fragment:
            if len(self._batch_revisions) < _OLD_BATCH_REVISIONS_MAX:
                self._batch_revision = response.header.revision
            self._batch_revisions.clear()
        if self._has_ordered_progress and response.watch_id == PROGRESS_ID:
            delivered = max(delivered, response.header.revision)
        elif self._has_ordered_progress is False:
            delivered = max(delivered, self._batch_revision)
        if delivered >= self._target_revision:
            return True
        if self._failure is not None:
            raise self._failure
        return False

    async def ask_progress(self, connection: Connection) -> AsyncGenerator[rpc_pb2.WatchRequest]:
        """Yield progress requests. Even an unreliable response makes the reader call `is_reached` again."""
        request = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest())
        self._has_ordered_progress = None
        with suppress(ClientError):  # the user may lack permission
            deadline = Deadline(self._reader.timeout_s)
            status = await connection.call(wire.STATUS, rpc_pb2.StatusRequest(), deadline)
            self._has_ordered_progress = has_ordered_progress(status.version)
        if not self._has_ordered_progress:
            yield request
            await asyncio.sleep(_READ_FALLBACK_DELAY_S)
            watched = self._create_request
            try:
                self._target_revision = await self._reader.last_change(
                    watched.key, watched.range_end, watched.start_revision - 1, self._target_revision
                )
            except ClientError as error:
                self._failure = error
        while True:
            yield request
            await asyncio.sleep(_PROGRESS_INTERVAL_S)


def covering_range(keys: Sequence[bytes]) -> KeyRange:
    """Return the smallest range that contains all `keys`, which are in ascending order."""
    return keys[0], keys[-1] + b"\0" if len(keys) > 1 else b""


def has_ordered_progress(version: str) -> bool | None:
    """Return whether this version of etcd sends a requested progress notification only after all events up to
    its revision. Return None if `version` is not an etcd version."""
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)
    if numbers is None:
        return None
    release = tuple(map(int, numbers.groups()))
    return release >= (3, 5, 13) or (3, 4, 31) <= release < (3, 5, 0)


async def narrow_ranges(
    reader: HistoryReader, ranges: Sequence[KeyRange], after: int, until: int
) -> Sequence[KeyRange]:
    """Narrow `ranges` to subranges that still cover every key changed between two revisions."""
    subranges: list[KeyRange] = []
    try:
        async with asyncio.timeout(NARROWING_S_MAX):
            for searched in ranges:
                keys: set[bytes] = set()
                is_sparse = True
                changes = reader.changes(searched, after, until, response_bytes_max=NARROWING_BYTES_MAX)
                async with aclosing(changes):
                    async for kv in changes:
                        keys.add(kv.key)
                        if len(keys) > TXN_OPERATIONS_MAX:
                            keys, is_sparse = {min(keys), max(keys)}, False
                subranges += (
                    [(each, b"") for each in sorted(keys)] if is_sparse else [covering_range(sorted(keys))]
                )
    except TimeoutError, RequestRefused:  # a real error will recur when the keys are compared
        return ranges
    return subranges


async def changed_keys(
    reader: HistoryReader,
    keys: KeyRange,
    after: int,
    until: int,
    on_compared: Callable[[], None] = lambda: None,
) -> AsyncGenerator[dict[bytes, int]]:
    """Yield, in ascending order, the keys in a range that differ between revisions `after` and `until`.
    Each key maps to its `mod_revision` at `until`, or 0 if it is absent. Each yielded batch spans at most
    TXN_OPERATIONS_MAX keys, including the unchanged keys between the changed ones.

    A watch is not reliable for this: a server may refuse to send a revision with a million events. Instead,
    the keys at both revisions are compared page by page, in bounded memory. A watch only narrows the search,
    provided its response is quick and small.
    """
    run: dict[bytes, int] = {}
    spanned = 0
    async with (
        aclosing(reader.kvs(*keys, after, keys_only=True)) as old_kvs,
        aclosing(reader.kvs(*keys, until, keys_only=True)) as new_kvs,
    ):
        old, new = await anext(old_kvs, None), await anext(new_kvs, None)
        while old or new:
            if new is None or (old is not None and old.key < new.key):
                assert old is not None
                key, mod_revision = old.key, 0
            else:
                key, mod_revision = new.key, new.mod_revision
                new = await anext(new_kvs, None)
            if old is not None and old.key == key:
                old = await anext(old_kvs, None)
            on_compared()
            if not 0 < mod_revision <= after:
                run[key] = mod_revision
            spanned += bool(run)
            if spanned == TXN_OPERATIONS_MAX:
                yield run
                run, spanned = {}, 0
    if run:
        yield run
