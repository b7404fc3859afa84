"""The key-value interface on etcd: reads from the mirror, and writes with group commit.

Writes that arrive while a txn is in flight share the next txn. `quorumlog._protocol.pacing` decides how long
a txn waits for its predecessor. Each txn puts the `marker` key (see the package docstring), and has one
nested txn per write, so that every write has its own conditions.

etcd limits the *width* of a txn: the number of its conditions or operations, whichever is larger. A nested
txn is limited to the width that its enclosing txns have not used. A write with too many operations can
therefore still be applied atomically by nesting its operations one level deeper.
"""

import asyncio
import os
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import Final, NamedTuple

from coordinator.storage.etcd.mirror import OTHER_HISTORY_TEXT, Mirror, MirrorLost, is_marker
from coordinator.storage.keys import MARKER
from coordinator.storage.kv import Item, KVUnavailable, Receiver, Write
from kvstore.client import Client, ClientError, Compare, Delete, Header, Operation, Put, Txn, TxnResult
from quorumlog._protocol.pacing import Pacer, Round

TIMEOUT_S: Final = 3.0
"""The timeout for a request to etcd, and again for its event. It is long enough for an election."""
HEARTBEAT_TIMEOUT_S: Final = 5.0
"""The executor heartbeat timeout. It outlasts a heartbeat that times out at a frozen etcd member, or whose
event is delayed. Our own store needs no such margin, because a process and its member fail together."""
GROUP_WAIT_S_MAX: Final = 0.1
"""The longest wait for the previous txn, even at the pacer's limit. A lost txn must not block all others
until it times out."""
PROBE_INTERVAL_S: Final = 1.0
"""The interval of background catch-ups. Without them, an idle process would not notice a dead watch."""

WIDTH_MAX: Final = 128
"""The default of etcd's --max-txn-ops."""
GROUP_WRITES_MAX: Final = 31
"""Together with the marker, this leaves each write a width of 96."""
GROUP_BYTES_MAX: Final = 256 << 10
"""Far below etcd's --max-request-bytes of 1.5 MiB. A larger write is sent alone, so that its rejection
affects no other write."""
CHUNK_OPERATIONS: Final = 24
"""The operations per nested txn of a very wide write. This leaves width for 102 chunks or conditions."""

MARKER_BYTES: Final = 8
"""The size of the marker's random value, by which a mirror recognizes the history that it has followed."""


class _PendingWrite(NamedTuple):
    write: Write
    revision: asyncio.Future[int | None]


class EtcdKV:
    """A `KV` on an etcd cluster. It needs an open client. Call `load`, then keep `run` running during use."""

    def __init__(self, client: Client) -> None:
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
        since, marker = self._mirror.revision, await self.get(MARKER)
        try:
            found = await self._client.range(MARKER, timeout_s=TIMEOUT_S)
        except ClientError as error:
            raise KVUnavailable(f"etcd: {error.message}", may_be_applied=False) from error
        revision = found.kvs[0].mod_revision if found.kvs else 0
        await self._await_mirror(found.header, since, revision, is_write=False)
        if revision <= since and not is_marker(found, marker):  # no event will come that corrects the mirror
            raise self._mark_lost(MirrorLost(OTHER_HISTORY_TEXT), may_be_applied=False)

    async def get(self, key: str) -> Item | None:
        try:
            return self._mirror.items.get(key)
        except sqlite3.Error as error:
            raise self._mark_lost(MirrorLost.from_sqlite_error(error), may_be_applied=False) from error

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        try:
            return self._mirror.items.range(start, end, limit=limit, backwards=backwards)
        except sqlite3.Error as error:
            raise self._mark_lost(MirrorLost.from_sqlite_error(error), may_be_applied=False) from error

    async def write(self, write: Write) -> int | None:
        if self._lost is not None:
            raise KVUnavailable(str(self._lost), may_be_applied=False)
        pending = _PendingWrite(write, asyncio.get_running_loop().create_future())
        self._waiting.append(pending)
        self._has_writes.set()
        return await pending.revision

    async def delete_range(self, start: str, end: str) -> None:
        """Delete a range without a txn (`DeleteRange`). A full etcd 3.5.1 refuses even a txn of deletes.

        This cannot put the marker, so the `catch_up` of other processes does not wait for it.
        """
        since = self._mirror.revision
        if self._lost is not None:
            raise KVUnavailable(str(self._lost), may_be_applied=False)
        try:
            result = await self._client.delete(start, end, timeout_s=TIMEOUT_S)
        except ClientError as error:
            raise _caller_error(error) from error
        revision = result.header.revision if result.deleted else 0  # an empty delete produces no event
        await self._await_mirror(result.header, since, revision, is_write=True)

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        return self._mirror.follow(prefix, receive, (*ignored, MARKER))

    async def _follow(self) -> None:
        try:
            await self._mirror.run()
        except MirrorLost as error:
            self._mark_lost(error, may_be_applied=False)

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

    async def _send_batch(self, batch: Sequence[_PendingWrite], pacer_round: Round) -> None:
        """Send writes in as many concurrent txns as they need."""
        groups = txn_groups(pending.write for pending in batch)
        answered = await asyncio.gather(*(self._send([batch[each] for each in group]) for group in groups))
        self._pacer.end(asyncio.get_running_loop().time(), pacer_round, was_replicated=all(answered))

    async def _send(self, group: Sequence[_PendingWrite]) -> bool:
        """Send one txn, and pass its results to the callers of its writes. Return False after an error."""
        since = self._mirror.revision
        try:
            txn = build_group_txn([pending.write for pending in group])
            result = await self._client.txn(txn, timeout_s=TIMEOUT_S)
            await self._await_mirror(result.header, since, result.header.revision, is_write=True)
        except Exception as error:
            _fail(group, error)
            return False
        for pending, response in zip(group, result.responses, strict=False):
            assert isinstance(response, TxnResult)
            if not pending.revision.done():
                pending.revision.set_result(result.header.revision if response.succeeded else None)
        return True

    async def _await_mirror(self, header: Header, since: int, revision: int, *, is_write: bool) -> None:
        """Wait until the mirror reaches the revision of a response. `since` is the mirror's
        revision when the request was sent. Raises KVUnavailable."""
        try:
            self._mirror.check(header, since)
            async with asyncio.timeout(TIMEOUT_S):
                await self._mirror.wait_for_revision(revision)
        except MirrorLost as error:
            raise self._mark_lost(error, may_be_applied=is_write) from error
        except TimeoutError:
            message = f"etcd responded, but the watch did not catch up within {TIMEOUT_S:g} s"
            raise KVUnavailable(message, may_be_applied=is_write) from None

    def _mark_lost(self, error: MirrorLost, *, may_be_applied: bool) -> KVUnavailable:
        """Stop `run`, and return the error for the request that detected the loss."""
        self._lost = self._lost or error
        self._is_lost.set()
        return KVUnavailable(str(error), may_be_applied=may_be_applied)


def _fail(writes: Sequence[_PendingWrite], error: Exception) -> None:
    for pending in writes:
        if not pending.revision.done():
            pending.revision.set_exception(_caller_error(error))


def _caller_error(error: Exception) -> Exception:
    """Return the exception for the caller of a failed write. Each gets its own KVUnavailable, since raising
    an exception modifies it."""
    if isinstance(error, ClientError):
        return KVUnavailable(f"etcd: {error.message}", may_be_applied=error.applied != "no")
    if isinstance(error, KVUnavailable):
        return KVUnavailable(str(error), may_be_applied=error.may_be_applied)
    return error


@dataclass(slots=True)
class _Group:
    """Writes that share a txn, and so a revision. None changes a key that another compares or changes."""

    positions: list[int] = field(default_factory=list)
    compared: set[str] = field(default_factory=set)
    changed: set[str] = field(default_factory=set)
    size_bytes: int = 0


def txn_groups(writes: Iterable[Write]) -> list[list[int]]:
    """Divide concurrent writes among txns. Return, for each txn, the indexes of its writes."""
    solo_groups: list[list[int]] = []
    shared: list[_Group] = []
    for position, write in enumerate(writes):
        if (
            write.needs_own_revision
            or write.deleted_ranges
            or _width(write) > WIDTH_MAX - GROUP_WRITES_MAX - 1
        ):
            solo_groups.append([position])
            continue
        changed = {*write.puts, *write.deletes}
        size_bytes = sum(map(len, (*write.conditions, *changed, *write.puts.values())))
        if not (shared and _fits(shared[-1], write, changed, size_bytes)):
            shared.append(_Group())
        group = shared[-1]
        group.positions.append(position)
        group.compared.update(write.conditions)
        group.changed |= changed
        group.size_bytes += size_bytes
    return [group.positions for group in shared] + solo_groups


def _fits(group: _Group, write: Write, changed: set[str], size_bytes: int) -> bool:
    return (
        len(group.positions) < GROUP_WRITES_MAX
        and group.size_bytes + size_bytes <= GROUP_BYTES_MAX
        and group.changed.isdisjoint(changed)
        and group.changed.isdisjoint(write.conditions)
        and group.compared.isdisjoint(changed)
    )


def _width(write: Write) -> int:
    return max(len(write.conditions), write.operations)


def build_group_txn(group: Sequence[Write]) -> Txn:
    """Return the txn of one group. Its first responses are those of the writes."""
    width_left = WIDTH_MAX - len(group) - 1
    return Txn(
        success=(*(_nested_txn(write, width_left) for write in group), Put(MARKER, os.urandom(MARKER_BYTES)))
    )


def _nested_txn(write: Write, width_left: int) -> Txn:
    conditions = tuple(Compare("MOD", key, "=", revision) for key, revision in write.conditions.items())
    operations: tuple[Operation, ...] = (
        *(Put(key, value) for key, value in write.puts.items()),
        *(Delete(key) for key in write.deletes),
        *(Delete(start, end) for start, end in write.deleted_ranges),
    )
    if len(operations) > width_left:
        operations = tuple(Txn(success=each) for each in batched(operations, CHUNK_OPERATIONS, strict=False))
    return Txn(conditions, operations)
