"""A copy of the coordinator's keys in etcd, and the feed of their changes."""

import asyncio
import heapq
import logging
import sqlite3
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from itertools import count
from os.path import commonprefix
from typing import Final, NamedTuple

from coordinator.storage.keys import MARKER, PREFIX
from coordinator.storage.kv import Change, Item, Receiver
from kvstore.client import (
    Client,
    ClientError,
    Header,
    HistoryCompacted,
    RangeResult,
    RequestRefused,
    prefix_range,
)
from kvstore.client.pager import Pager

logger = logging.getLogger(__name__)

RETRY_BACKOFF_S: Final = 0.2
STALL_S_MIN: Final = 0.5
STALL_S_MAX: Final = 8.0
"""A watch is replaced if events are outstanding and none arrives for this long, as on a frozen member. The
timeout doubles while replacing does not help, since etcd may be slow to serve a watch that is far behind."""

PAGE_KEYS: Final = 2_000
PAGE_BYTES: Final = 2 << 20
"""The target page size. Decoding a page holds several copies of it in memory."""
PAGE_BYTES_MAX: Final = 8 << 20
"""A larger page is refused before it is received, unless it has only one key."""
PAGE_TIMEOUT_S: Final = 60.0
"""Generous, because an oversized page can be hundreds of megabytes before it is rejected."""

CACHE_KIB: Final = 64 << 10
"""Enough for some 50,000 small transactions. Most reads are of the latest ones."""


OTHER_HISTORY_TEXT: Final = "etcd no longer has the records that were read from it: it has lost writes"


def is_marker(found: RangeResult, marker: Item | None) -> bool:
    """Return whether a read of the marker, which each write gives a random value, has found `marker`."""
    return marker == next((Item(MARKER, kv.value, kv.mod_revision) for kv in found), None)


class SortedMap:
    """A sorted map from keys to values and revisions, with bounded memory use.

    It is backed by a temporary SQLite database. Data that exceeds the cache spills to an unlinked file, which
    disappears with the process. All methods raise sqlite3.Error if that file cannot be written.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect("", isolation_level=None)
        self._database.executescript(
            f"""
            PRAGMA journal_mode = OFF;
            PRAGMA cache_size = -{CACHE_KIB};
            CREATE TABLE items (key TEXT PRIMARY KEY, value BLOB, revision INTEGER);
            BEGIN; -- and never commit: nothing has to be durable
            """
        )

    def close(self) -> None:
        self._database.close()

    def get(self, key: str) -> Item | None:
        row = self._database.execute("SELECT * FROM items WHERE key = ?", (key,)).fetchone()
        return None if row is None else Item(*row)

    def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        query = (
            "SELECT * FROM items WHERE key >= ? AND key < ? ORDER BY key DESC LIMIT ?"
            if backwards
            else "SELECT * FROM items WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
        )
        return [*map(Item._make, self._database.execute(query, (start, end, limit or -1)))]

    def apply(self, changes: Iterable[Change]) -> None:
        execute = self._database.execute
        for change in changes:
            if change.value is None:
                execute("DELETE FROM items WHERE key = ?", (change.key,))
            else:
                execute("REPLACE INTO items VALUES (?, ?, ?)", change)


class MirrorLost(Exception):
    """The mirror can no longer be maintained. The process must restart."""

    @classmethod
    def from_sqlite_error(cls, error: sqlite3.Error) -> MirrorLost:
        return cls(f"cannot mirror the records to a temporary file (check free space in TMPDIR): {error}")


class _Follower(NamedTuple):
    prefix: str
    receive: Receiver
    ignored: tuple[str, ...]


class Mirror:
    """Loads the keys once, and keeps them up to date from one watch."""

    def __init__(self, client: Client) -> None:
        self.items = SortedMap()
        self.revision = 0
        """The revision up to which `items` has all changes, and the followers have received them."""
        self.cluster_id = 0
        self._client = client
        self._followers: list[_Follower] = []
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap, ordered by awaited revision."""
        self._waiter_ids = count()
        self._awaited_revision = 0
        """The latest revision that is known to have an event."""
        self._stall_s = STALL_S_MIN

    def close(self) -> None:
        self.items.close()

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        follower = _Follower(prefix, receive, tuple(ignored))
        self._followers.append(follower)
        return lambda: self._followers.remove(follower)

    async def wait_for_revision(self, revision: int) -> None:
        """Wait until the mirror has a revision, which must have changed one of its keys."""
        if revision > self.revision:
            self._awaited_revision = max(self._awaited_revision, revision)
            reached = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiters, (revision, next(self._waiter_ids), reached))
            await reached

    def check(self, header: Header, revision_before: int) -> None:
        """Raise MirrorLost unless a linearizable response continues the history of the mirror, which had
        `revision_before` when the request was sent."""
        if self.cluster_id and header.cluster_id != self.cluster_id:
            raise MirrorLost(
                f"etcd's cluster id has changed from {self.cluster_id:x} to {header.cluster_id:x}"
            )
        if header.revision < revision_before:
            raise MirrorLost(
                f"etcd's revision has gone back from {revision_before} to {header.revision} on member"
                f" {header.member_id:x}, which was restored from a snapshot or has lost writes"
            )

    async def load(self) -> None:
        """Reload all keys, replacing the current copy. Raises ClientError, MirrorLost."""
        header = (await self._client.range(PREFIX, count_only=True)).header
        self.check(header, self.revision)
        loaded = SortedMap()
        try:
            async with aclosing(read_pages(self._client, header.revision)) as pages:
                async for page in pages:
                    loaded.apply(
                        Change(kv.key.decode(), kv.value, kv.mod_revision) for kv in page if kv.key.isascii()
                    )
            self.items, loaded = loaded, self.items
        except sqlite3.Error as error:
            raise MirrorLost.from_sqlite_error(error) from error
        finally:
            loaded.close()
        self.cluster_id = header.cluster_id
        for follower in self._followers:
            follower.receive(None)
        self._advance(header.revision)

    async def run(self) -> None:
        """Keep the loaded copy up to date, until cancelled. Raises MirrorLost."""
        is_compacted, logged = False, ""
        while True:
            try:
                if is_compacted:
                    await self.load()
                    is_compacted = False
                await self._watch_until_stalled()
                logged = ""
            except HistoryCompacted as error:
                logger.warning("loading the records from etcd again: %s", error.message)
                is_compacted = True
            except ClientError as error:
                if error.code != logged:
                    logger.warning("cannot watch etcd, will retry: %s", error)
                logged = error.code
                await asyncio.sleep(RETRY_BACKOFF_S)
            except sqlite3.Error as error:
                raise MirrorLost.from_sqlite_error(error) from error

    async def _watch_until_stalled(self) -> None:
        """Apply events until the watch breaks, or stalls while events are outstanding."""
        watching = asyncio.create_task(self._watch())
        try:
            while True:
                previous_revision, is_behind = self.revision, self._awaited_revision > self.revision
                if (await asyncio.wait([watching], timeout=self._stall_s))[0]:
                    return watching.result()
                if self.revision > previous_revision:
                    self._stall_s = STALL_S_MIN
                elif is_behind:
                    logger.info("no events from the etcd watch for %g s; reopening it", self._stall_s)
                    self._stall_s = min(2 * self._stall_s, STALL_S_MAX)
                    self._waiters = sorted(waiter for waiter in self._waiters if not waiter[2].done())
                    return
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    async def _watch(self) -> None:
        """Apply events until the stream breaks.

        The watch starts at a revision that the mirror already has. If it started at the next revision, and
        history was compacted at exactly that revision, older etcd releases would silently omit its deletes.
        """
        changes: list[Change] = []
        is_checked = False
        watch = self._client.watch_prefix(PREFIX, start_revision=self.revision, tell_stale=True)
        async with aclosing(watch) as events:
            async for event in events:
                kv = event.kv
                if event.kind == "STALE":
                    return
                if kv.mod_revision <= self.revision:
                    continue
                if not is_checked:
                    await self._check_history()
                    is_checked = True
                if kv.key.isascii():  # any other key is not the coordinator's
                    value = kv.value if event.kind == "PUT" else None
                    changes.append(Change(kv.key.decode(), value, kv.mod_revision))
                if not event.has_more:
                    self.items.apply(changes)
                    self._deliver(changes)
                    self._advance(kv.mod_revision)
                    changes = []

    async def _check_history(self) -> None:
        """Raise MirrorLost unless etcd's history passes through the mirror's state. After a loss of data,
        etcd counts the same revisions again. Raises ClientError."""
        try:
            found = await self._client.range(MARKER, revision=self.revision)
        except RequestRefused as error:
            if error.code == "OUT_OF_RANGE":
                raise HistoryCompacted(self.revision + 1) from error
            raise
        if not is_marker(found, self.items.get(MARKER)):
            raise MirrorLost(OTHER_HISTORY_TEXT)

    def _deliver(self, changes: Sequence[Change]) -> None:
        for prefix, receive, ignored in self._followers:
            wanted = [
                each for each in changes if each.key.startswith(prefix) and not each.key.startswith(ignored)
            ]
            try:
                if wanted:
                    receive(wanted)
            except Exception as error:  # any client of etcd can write a malformed record
                logger.error("cannot read a record under %s: %s", prefix, type(error).__name__)
                receive(None)

    def _advance(self, revision: int) -> None:
        self.revision = revision
        while self._waiters and self._waiters[0][0] <= revision:
            if not (reached := heapq.heappop(self._waiters)[2]).done():
                reached.set_result(None)


async def read_pages(client: Client, revision: int) -> AsyncGenerator[RangeResult]:
    """Yield the coordinator's keys as of a revision. Raises ClientError.

    For each page, etcd counts all keys up to the end of the range, which would make loading quadratic. Each
    request therefore covers only the common prefix of the previous page's keys. When that prefix is
    exhausted, it is shortened.
    """
    prefix = PREFIX.encode()
    limit = PAGE_KEYS
    async with client.elsewhere(client.endpoints, response_bytes_max=PAGE_BYTES_MAX) as bounded:

        async def read_range(key: bytes, range_end: bytes, *, limit: int, revision: int) -> RangeResult:
            reader = bounded if limit > 1 else client
            return await reader.range(
                key, range_end, limit=limit, revision=revision, timeout_s=PAGE_TIMEOUT_S
            )

        pager = Pager(read_range, *prefix_range(prefix), revision=revision, page_bytes=PAGE_BYTES)
        while True:
            page = await pager.read(limit)
            yield page
            if pager.has_more:
                limit = min(2 * len(page), PAGE_KEYS)  # grow gradually: later values may be much larger
                prefix = commonprefix([page.kvs[0].key, page.kvs[-1].key]) or prefix  # noqa: RUF071
            elif len(prefix) > len(PREFIX):
                pager.key, prefix = pager.range_end, prefix[:-1]
            else:
                return
            _, pager.range_end = prefix_range(prefix)
