"""The key-value interface on etcd: reads from the mirror, and writes with group commit.

Writes that arrive while a txn is in flight share the next one. `quorumlog._protocol.pacing` decides how long
that waits for the previous one.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from coordinator.storage.etcd import txns
from coordinator.storage.etcd.mirror import Mirror, MirrorLost
from coordinator.storage.keys import MARKER
from coordinator.storage.kv import Item, KVUnavailable, Receiver, Write
from kvstore.client import Client, ClientError, Header, TxnResult
from quorumlog._protocol.pacing import Pacer, Round

TIMEOUT_S: Final = 3.0
"""For a request to etcd, and again for its event. It is long enough for an election."""
HEARTBEAT_TIMEOUT_S: Final = 5.0
"""How long an executor may be silent. It outlasts a heartbeat that times out at a frozen member of etcd, or
whose event comes late. On our own store, a process and its member fail together."""
GROUP_WAIT_S_MAX: Final = 0.1
"""The longest wait for the previous txn, even at the pacer's limit. Lost ones must not delay all others until
they time out."""
PROBE_INTERVAL_S: Final = 1.0
"""How often a process catches up by itself. Otherwise an idle one would not notice that its watch is dead."""


class _PendingWrite(NamedTuple):
    write: Write
    revision: asyncio.Future[int | None]


class EtcdKV:
    """Implements `coordinator.storage.kv.KV`. Call `load`, and keep `run` running while it is in use."""

    def __init__(self, client: Client) -> None:
        """`client` must be open."""
        self._client = client
        self._mirror = Mirror(client)
        self._waiting: list[_PendingWrite] = []
        self._pacer = Pacer()
        self._has_writes = asyncio.Event()
        self._lost: MirrorLost | None = None
        self._is_lost = asyncio.Event()

    @property
    def cluster_id(self) -> int:
        return self._mirror.cluster_id

    async def load(self) -> None:
        """Read all of the coordinator's keys. Raises ClientError, MirrorLost."""
        await self._mirror.load()

    async def run(self) -> None:
        """Follow etcd and send writes, until cancelled. Raises MirrorLost, after which all writes fail."""
        async with asyncio.TaskGroup() as tasks:
            running = [
                tasks.create_task(work) for work in (self._follow(), self._probe(), self._send_all(tasks))
            ]
            await self._is_lost.wait()
            for task in running:
                task.cancel()
        assert self._lost is not None
        _fail(self._waiting, KVUnavailable(str(self._lost), may_be_applied=False))
        raise self._lost

    def close(self) -> None:
        self._mirror.close()

    async def catch_up(self) -> None:
        before = self._mirror.revision
        try:
            found = await self._client.range(MARKER, timeout_s=TIMEOUT_S)
        except ClientError as error:
            raise KVUnavailable(f"etcd: {error.message}", may_be_applied=False) from error
        await self._reach(found.header, before, found.kvs[0].mod_revision if found.kvs else 0, is_write=False)

    async def get(self, key: str) -> Item | None:
        try:
            return self._mirror.items.get(key)
        except sqlite3.Error as error:
            raise self._lose(MirrorLost.of_file(error), may_be_applied=False) from error

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        try:
            return self._mirror.items.range(start, end, limit=limit, backwards=backwards)
        except sqlite3.Error as error:
            raise self._lose(MirrorLost.of_file(error), may_be_applied=False) from error

    async def write(self, write: Write) -> int | None:
        if self._lost is not None:
            raise KVUnavailable(str(self._lost), may_be_applied=False)
        pending = _PendingWrite(write, asyncio.get_running_loop().create_future())
        self._waiting.append(pending)
        self._has_writes.set()
        return await pending.revision

    async def delete_range(self, start: str, end: str) -> None:
        """Implements `coordinator.storage.kv.DeleteRange`. A full etcd 3.5.1 refuses even a txn of deletes.

        This cannot put the marker, so the `catch_up` of other processes does not wait for it.
        """
        before = self._mirror.revision
        if self._lost is not None:
            raise KVUnavailable(str(self._lost), may_be_applied=False)
        try:
            result = await self._client.delete(start, end, timeout_s=TIMEOUT_S)
        except ClientError as error:
            raise _failure(error) from error
        revision = result.header.revision if result.deleted else 0  # otherwise it has no event
        await self._reach(result.header, before, revision, is_write=True)

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        return self._mirror.follow(prefix, receive, (*ignored, MARKER))

    async def _follow(self) -> None:
        try:
            await self._mirror.run()
        except MirrorLost as error:
            self._lose(error, may_be_applied=False)

    async def _probe(self) -> None:
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            with suppress(KVUnavailable):
                await self.catch_up()

    async def _send_all(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await self._has_writes.wait()
            self._has_writes.clear()
            waiting = [pending for pending in self._waiting if not pending.revision.done()]  # not cancelled
            self._waiting.clear()
            if waiting:
                now_s = asyncio.get_running_loop().time()
                sending = tasks.create_task(self._send_batch(waiting, self._pacer.begin(now_s, len(waiting))))
                await asyncio.wait([sending], timeout=min(self._pacer.wait_s(now_s), GROUP_WAIT_S_MAX))

    async def _send_batch(self, batch: Sequence[_PendingWrite], begun: Round) -> None:
        """Send writes in as many concurrent txns as they need."""
        groups = txns.groups(pending.write for pending in batch)
        answered = await asyncio.gather(*(self._send([batch[each] for each in group]) for group in groups))
        self._pacer.end(asyncio.get_running_loop().time(), begun, was_replicated=all(answered))

    async def _send(self, group: Sequence[_PendingWrite]) -> bool:
        """Send one txn, and pass its results to the callers of its writes. Return False after an error."""
        before = self._mirror.revision
        try:
            txn = txns.txn_of([pending.write for pending in group])
            result = await self._client.txn(txn, timeout_s=TIMEOUT_S)
            await self._reach(result.header, before, result.header.revision, is_write=True)
        except Exception as error:
            _fail(group, error)
            return False
        for pending, response in zip(group, result.responses, strict=False):
            assert isinstance(response, TxnResult)
            if not pending.revision.done():
                pending.revision.set_result(result.header.revision if response.succeeded else None)
        return True

    async def _reach(self, header: Header, before: int, revision: int, *, is_write: bool) -> None:
        """Wait until the mirror has a revision that a response has named. The mirror had `before` when the
        request was sent. Raises KVUnavailable."""
        try:
            self._mirror.check(header, before)
            async with asyncio.timeout(TIMEOUT_S):
                await self._mirror.reach(revision)
        except MirrorLost as error:
            raise self._lose(error, may_be_applied=is_write) from error
        except TimeoutError:
            late = f"etcd has answered, but its watch has not caught up within {TIMEOUT_S:g} s"
            raise KVUnavailable(late, may_be_applied=is_write) from None

    def _lose(self, error: MirrorLost, *, may_be_applied: bool) -> KVUnavailable:
        """End `run`. Return the error for the request that has noticed."""
        self._lost = self._lost or error
        self._is_lost.set()
        return KVUnavailable(str(error), may_be_applied=may_be_applied)


def _fail(writes: Sequence[_PendingWrite], error: Exception) -> None:
    for pending in writes:
        if not pending.revision.done():
            pending.revision.set_exception(_failure(error))


def _failure(error: Exception) -> Exception:
    """Return the exception for the caller of a failed write. Each gets its own KVUnavailable, since raising
    an exception modifies it."""
    if isinstance(error, ClientError):
        return KVUnavailable(f"etcd: {error.message}", may_be_applied=error.applied != "no")
    if isinstance(error, KVUnavailable):
        return KVUnavailable(str(error), may_be_applied=error.may_be_applied)
    return error
