"""Distributed locks with fencing tokens, and leader elections. They use etcd's protocol, so they interoperate
with `etcdctl lock` and `etcdctl elect`. An election is a lock whose key identifies its holder.

Each client that wants the lock puts a key under the lock's name, with a lease. The key with the lowest create
revision holds the lock, and every other client waits until the key before its own is gone.

A client reads the queue inside a write: first the write that puts its key, then a no-op write after each
wait. Unlike a read, a write waits until the deletion of the earlier keys meets the current ack policy.
Without that wait, a failover to another site could bring back the previous holder's key.

A non-waiting client puts its key only if the queue is empty. If it joined the queue and then gave up, its
short-lived key could make the next non-waiting client fail even though the lock is free.

A lock alone protects nothing. Its holder may be paused for a minute right before it writes: meanwhile its
lease expires, another client takes the lock, and both write. Each holder therefore has a *fencing token*,
which is larger than every earlier holder's token. Send it with every write, and have the receiver reject any
token smaller than the largest it has seen.
"""

import asyncio
import fcntl
import os
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, aclosing, suppress
from types import TracebackType
from typing import ClassVar, Final

from kvstore.client.arguments import StrOrBytes, check_seconds, to_bytes
from kvstore.client.errors import (
    Fault,
    OutcomeUnknown,
    PolicyUnmet,
    RequestRefused,
    Unavailable,
    unavailable_if_unmet,
)
from kvstore.client.interface import BasicClient
from kvstore.client.lease import RETRY_BACKOFF_S, LeaseLost
from kvstore.client.operations import Compare, Delete, Put, Range, Txn, prefix_range
from kvstore.client.prefix_cache import states
from kvstore.client.results import KeyValue, RangeResult, TxnResult
from kvstore.client.watch import HistoryCompacted
from quorumlog._text.printable import printable

_LEASE_FILE_BYTES_MAX: Final = 32


class LeaseFile:
    """A file that records a process's lease id, so that its successor need not wait for the lease to expire.
    The file stays open as long as the process may rely on the lease.

    After a crash, the servers keep the lease until it expires, since they cannot distinguish a dead process
    from a partitioned one. The local kernel can: it releases the file lock only when the process exits. Any
    process that acquires the file lock may therefore revoke the lease.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = os.fspath(path)
        self._descriptor = -1

    def __enter__(self) -> LeaseFile:
        """Open and lock the file. Raises OSError, or RequestRefused if another process is using it."""
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._descriptor)
            raise RequestRefused(
                f"{self._path} is already in use: each lock needs its own lease file",
                code="FAILED_PRECONDITION",
            ) from None
        return self

    def read(self) -> int:
        """Return the lease id of the previous process; 0 if there is none. Raises ValueError if the file
        contains something else."""
        text = os.pread(self._descriptor, _LEASE_FILE_BYTES_MAX, 0)
        try:
            return int(text, 16) if text else 0
        except ValueError:
            raise ValueError(f"{self._path} does not contain a lease id: use a different file") from None

    def write(self, lease_id: int) -> None:
        self.forget()
        os.pwrite(self._descriptor, b"%x" % lease_id, 0)

    def forget(self) -> None:
        """Clear the file, so that the next process waits for a lease that may still be in use to expire."""
        os.ftruncate(self._descriptor, 0)

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)


class LockTimeout(Unavailable):
    """Other clients held the lock for the whole timeout, which may be 0. This client does not hold the lock
    and is no longer queued for it."""

    fault: ClassVar[Fault] = "nobody"

    def __init__(self, name: bytes, limit: str) -> None:
        waited = f" (waited {limit})" if limit else ""
        super().__init__(f"{_display_name(name)} is held by another client{waited}", code="DEADLINE_EXCEEDED")

    def __str__(self) -> str:
        return self.message


class Lock:
    """A distributed lock that is acquired on entering the `async with` block and released on leaving it.

    If the lock's lease is lost, or a renewal finds that its key was deleted, the block is cancelled and
    `async with` raises LeaseLost.
    """

    def __init__(
        self,
        client: BasicClient,
        name: StrOrBytes,
        ttl_s: int,
        value: StrOrBytes = b"",
        timeout_s: float | None = None,
        lease_file: str | os.PathLike[str] | None = None,
    ) -> None:
        if timeout_s is not None and timeout_s != 0:
            check_seconds("timeout_s", timeout_s)
        self._client = client
        self._timeout_s = timeout_s
        self._prefix = to_bytes("name", name) + b"/"
        self._value = to_bytes("value", value)
        self._lease = client.lease(ttl_s)
        self._lease.is_revoked_if_lost = self._lease.verifies_each_renewal = True
        self._lease_file = None if lease_file is None else LeaseFile(lease_file)
        self._exit_stack = AsyncExitStack()
        self._is_used = self._is_acquired = False
        self._was_contended = False
        self.key = b""
        """The key that exists while the lock is held. A transaction can compare its create revision with
        `token`."""
        self.token = 0
        """The fencing token: larger than every earlier holder's token."""

    @property
    def is_held(self) -> bool:
        """Whether the lock is still held. This is accurate immediately after a process pause and can be read
        from any thread. A deleted key or revoked lease is detected at the next renewal."""
        return self._is_acquired and self._lease.is_held

    @property
    def remaining_s(self) -> float:
        """How long the lock stays held if no further renewal succeeds. It is 0 unless `is_held`."""
        return self._lease._remaining_s() if self._is_acquired else 0.0

    @property
    def lease_id(self) -> int:
        """The id of the lease to which the lock's key is attached."""
        return self._lease.id

    def abandon(self) -> None:
        """Let the lease expire instead of releasing the lock, because the protected work is still running."""
        self._lease.is_abandoned = True
        if self._lease_file is not None:
            self._lease_file.forget()

    async def __aenter__(self) -> Lock:
        if self._is_used:
            raise RuntimeError(
                "this lock object was already used: call client.lock() or elect() for each `with`"
            )
        self._is_used = True
        self._was_contended = False
        self._lease.verify = None  # the check would fail while we are still queued
        try:
            await self._acquire_with_timeout()
        except BaseException:
            self._is_used = False
            raise
        self._is_acquired = True
        return self

    async def _acquire_with_timeout(self) -> None:
        waiting = asyncio.timeout(self._timeout_s or None)  # with 0, each request has its own timeout
        try:
            async with waiting:
                with unavailable_if_unmet(f"{_display_name(self._prefix[:-1])} was not acquired"):
                    await self._acquire_key()
        except TimeoutError:
            if not waiting.expired():
                raise
            limit = f"{self._timeout_s:g} s"
            if self._was_contended:
                raise LockTimeout(self._prefix[:-1], limit) from None
            raise Unavailable(f"no answer within {limit}", code="DEADLINE_EXCEEDED") from None

    async def _acquire_key(self) -> None:
        async with AsyncExitStack() as stack:
            if self._lease_file is not None:
                await self._revoke_stale_lease(stack.enter_context(self._lease_file))
            lease = await stack.enter_async_context(self._lease)
            if self._lease_file is not None:
                self._lease_file.write(lease.id)
            self.key = self._prefix + b"%x" % lease.id
            queue = await (self._take_if_free() if self._timeout_s == 0 else self._enqueue())
            while previous := self._predecessor(queue):
                self._was_contended = True
                await self._wait_for_deletion(previous, queue.header.revision)
                queue = await self._read_queue_with_acks()
            lease.verify = self._is_first
            # An ack policy can delay the response long after the read, and the key may be gone by then.
            if queue.ack is not None and not await self._is_first():
                raise LeaseLost(lease.id)
            self._exit_stack = stack.pop_all()

    async def _revoke_stale_lease(self, file: LeaseFile) -> None:
        """Revoke the lease of the dead process that used this file before."""
        if old_lease_id := file.read():
            with suppress(RequestRefused):  # it no longer exists
                await self._client.lease_revoke(old_lease_id)

    async def __aexit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_acquired = False
        try:
            await self._exit_stack.__aexit__(exception_type, exception, traceback)
        finally:
            self._is_used = False

    def _queue_tail_op(self, max_create_revision: int = 0) -> Range:
        """Return the operation that reads the last two keys of the queue, newest first."""
        return Range(
            *prefix_range(self._prefix),
            max_create_revision=max_create_revision,
            sort_target="CREATE",
            sort_order="DESCEND",
            limit=2,
        )

    def _write_if_key_missing(self, write: Put | Delete, read: Range) -> Txn:
        """Return a txn that executes `write` if our key does not exist, and then `read` in any case."""
        return Txn().when(Compare("VERSION", self.key, "=", 0)).then(write, read).otherwise(read)

    async def _enqueue(self) -> TxnResult:
        """Put our key, then read it and its predecessor."""
        put = Put(self.key, self._value, lease=self._lease.id)
        written = await self._client.txn(self._write_if_key_missing(put, self._queue_tail_op()))
        self.token = written.header.revision
        return written

    async def _take_if_free(self) -> TxnResult:
        """Put and read our key if the queue is empty. Otherwise raise LockTimeout."""
        low, end = prefix_range(self._prefix)
        put = Put(self.key, self._value, lease=self._lease.id)
        is_free = Compare("VERSION", low, "=", 0, range_end=end)
        written = await self._client.txn(Txn().when(is_free).then(put, self._queue_tail_op()))
        if not written.succeeded:
            await self._check_oldest()
            raise LockTimeout(self._prefix[:-1], "")
        self.token = written.header.revision
        return written

    async def _read_queue_with_acks(self) -> TxnResult:
        """Read our key and its predecessor in a no-op write, retrying until it succeeds."""
        no_change = self._write_if_key_missing(Delete(self.key), self._queue_tail_op(self.token))
        while True:
            try:
                return await self._client._idempotent_txn(no_change)
            except PolicyUnmet, OutcomeUnknown, Unavailable:
                await asyncio.sleep(RETRY_BACKOFF_S)

    def _predecessor(self, queue: TxnResult) -> KeyValue | None:
        """Return our key's predecessor in the txn result, if any. Raises LeaseLost if our key is missing."""
        match queue.responses[-1]:
            case RangeResult(kvs=[ours, *others]) if ours.key == self.key:
                return others[0] if others else None
        raise LeaseLost(self._lease.id)

    async def _is_first(self) -> bool:
        page = await self._client.range(*prefix_range(self._prefix), max_create_revision=self.token, limit=2)
        return [kv.key for kv in page] == [self.key]

    async def _wait_for_deletion(self, previous: KeyValue, revision: int) -> None:
        """Wait until our predecessor, which existed at `revision`, may be gone."""
        awaited: tuple[bytes, ...] = (previous.key,)
        if not previous.lease:
            # The holder may have put this key itself, and may either delete it or leave it behind on release.
            await self._check_oldest()
            awaited = prefix_range(self._prefix)
        with suppress(HistoryCompacted):
            async with aclosing(self._client.watch(*awaited, start_revision=revision + 1)) as events:
                async for event in events:
                    if event.kind == "DELETE":
                        break

    async def _check_oldest(self) -> None:
        """Raise RequestRefused if the oldest key has no lease, and so would hold the lock forever."""
        page = await self._client.range(
            *prefix_range(self._prefix), sort_target="CREATE", sort_order="ASCEND", limit=1
        )
        for oldest in page:
            if not oldest.lease:
                raise RequestRefused(
                    f"the lock {_display_name(self._prefix[:-1])} would wait forever for the key "
                    f"{_display_name(oldest.key)}, which has no lease: rename the lock or the key",
                    code="FAILED_PRECONDITION",
                )


def _display_name(name: bytes) -> str:
    return printable(name.decode(errors="replace"))


def find_leader(prefix: bytes, kvs: Iterable[KeyValue]) -> KeyValue | None:
    """Return an election's oldest key if it belongs to a candidate. Any other key blocks all candidates."""
    oldest = min(kvs, key=lambda kv: kv.create_revision, default=None)
    return oldest if oldest and oldest.lease and oldest.key == prefix + b"%x" % oldest.lease else None


async def follow_leader(client: BasicClient, name: StrOrBytes) -> AsyncGenerator[KeyValue]:
    """See `Client.watch_leader`."""
    last, prefix = None, to_bytes("name", name) + b"/"
    async with aclosing(states(client, prefix)) as updates:
        async for candidates in updates:
            leader = find_leader(prefix, candidates.kvs.values())
            if leader is not None and leader != last:
                last = leader
                yield leader
