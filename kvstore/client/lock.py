"""Distributed locks with fencing tokens, and leader elections. They use etcd's protocol, so they interoperate
with `etcdctl lock` and `etcdctl elect`. An election is a lock whose key names its holder.

Each client that wants the lock puts a key under the lock's name, with a lease. The key with the lowest create
revision holds the lock, and every other client waits until the key before its own is gone.

A lock alone protects nothing. Its holder may be paused for a minute right before it writes: meanwhile its
lease expires, somebody else takes the lock, and then both write. Therefore each holder has a *fencing token*,
which is larger than those of all earlier holders. Send it with every write, and have the receiver reject a
token that is smaller than one it has already seen.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing, suppress
from types import TracebackType
from typing import ClassVar, Final

from kvstore.client.arguments import StrOrBytes, check_seconds, to_bytes
from kvstore.client.errors import Fault, OutcomeUnknown, PolicyUnmet, RequestRefused, Unavailable
from kvstore.client.interface import BasicClient
from kvstore.client.lease import RETRY_BACKOFF_S, LeaseLost
from kvstore.client.lease_file import LeaseFile
from kvstore.client.operations import Compare, Delete, Put, Txn, prefix_range
from kvstore.client.prefix_cache import states
from kvstore.client.results import KeyValue, RangeResult
from kvstore.client.watch import HistoryCompacted
from kvstore.printable import printable

LOCK_TTL_S: Final = 10
"""How long others wait for a lock after its holder has died."""

POLICY_KNOWN_S: Final = 0.5
"""Only the response to a write says whether an ack policy is on. A candidate that has waited longer than this
assumes that one may have been set meanwhile. A busy lock without a policy is spared the additional write."""


class LockTimeout(Unavailable):
    """The lock was not acquired within the timeout. This client neither holds it nor waits for it any
    more."""

    fault: ClassVar[Fault] = "nobody"

    def __init__(self, name: bytes, limit: str) -> None:
        super().__init__(f"others have {_text(name)}, and kept it for {limit}", code="DEADLINE_EXCEEDED")

    def __str__(self) -> str:
        return self.message


class Lock:
    """A distributed lock that is acquired on entering the `async with` block, and released on leaving it.

    If the lock's lease is lost, the block is cancelled, and `async with` raises LeaseLost.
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
        if timeout_s is not None:
            check_seconds("timeout_s", timeout_s)
        self._client = client
        self._timeout_s = timeout_s
        self._prefix = to_bytes("name", name) + b"/"
        self._value = to_bytes("value", value)
        self._lease = client.lease(ttl_s)
        self._lease.is_revoked_if_lost = True
        self._lease_file = None if lease_file is None else LeaseFile(lease_file)
        self._held = AsyncExitStack()
        self._is_used = self._is_taken = False
        self._has_seen_others = False
        self.key = b""
        """The key that exists while the lock is held. A transaction can compare its create revision with
        `token`."""
        self.token = 0
        """The fencing token: larger than that of every earlier holder."""

    @property
    def is_held(self) -> bool:
        """Whether the lock is certainly still held. This is accurate immediately after a process pause, and
        can be read from any thread."""
        return self._is_taken and self._lease.is_held

    @property
    def lease_id(self) -> int:
        """The id of the lease to which the lock's key is attached."""
        return self._lease.id

    def abandon(self) -> None:
        """Do not release the lock, but let its lease expire: the work that it protects is still running."""
        self._lease.is_abandoned = True
        if self._lease_file is not None:
            self._lease_file.forget()

    async def __aenter__(self) -> Lock:
        if self._is_used:
            raise RuntimeError(
                "this lock object was already used: call client.lock() or elect() for each `with`"
            )
        self._is_used = True
        self._has_seen_others = False
        try:
            await self._acquire_in_time()
        except BaseException:
            self._is_used = False
            raise
        self._is_taken = True
        return self

    async def _acquire_in_time(self) -> None:
        waiting = asyncio.timeout(self._timeout_s)
        try:
            async with waiting:
                await self._acquire_key()
        except TimeoutError:
            if not waiting.expired():
                raise
            limit = f"{self._timeout_s:g} s"
            if self._has_seen_others:
                raise LockTimeout(self._prefix[:-1], limit) from None
            raise Unavailable(f"no answer within {limit}", code="DEADLINE_EXCEEDED") from None

    async def _acquire_key(self) -> None:
        async with AsyncExitStack() as stack:
            if self._lease_file is not None:
                await self._revoke_previous(stack.enter_context(self._lease_file))
            lease = await stack.enter_async_context(self._lease)
            if self._lease_file is not None:
                self._lease_file.write(lease.id)
            self.key = self._prefix + b"%x" % lease.id
            put = Put(self.key, self._value, lease=lease.id)
            written = await self._client.txn(Txn().when(Compare("VERSION", self.key, "=", 0)).then(put))
            self.token = written.header.revision
            now_s = asyncio.get_running_loop().time
            queued_s = now_s()
            revision = await self._wait_for_others()
            lease.verify = self._is_first
            may_have_policy = written.ack is not None or now_s() - queued_s > POLICY_KNOWN_S
            if may_have_policy and revision > self.token:
                await self._wait_for_acks()
            self._held = stack.pop_all()

    async def _revoke_previous(self, file: LeaseFile) -> None:
        """Revoke the lease of the dead process that used this file before."""
        if former := file.read():
            with suppress(RequestRefused):  # it no longer exists
                await self._client.lease_revoke(former)

    async def __aexit__(
        self,
        exception_type: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._is_taken = False
        try:
            await self._held.__aexit__(exception_type, exception, traceback)
        finally:
            self._is_used = False

    async def _own_and_previous(self) -> RangeResult:
        """Read our key and the one before it in the queue."""
        low, end = prefix_range(self._prefix)
        return await self._client.range(
            low, end, max_create_revision=self.token, sort_target="CREATE", sort_order="DESCEND", limit=2
        )

    async def _is_first(self) -> bool:
        return [kv.key for kv in await self._own_and_previous()] == [self.key]

    async def _wait_for_acks(self) -> None:
        """Wait until the ack policy is met for the deletion of the keys before ours. Otherwise a failover to
        another site could bring back the previous holder."""
        no_change = Txn().when(Compare("VERSION", self.key, "=", 0)).then(Delete(self.key))
        while True:
            try:
                await self._client.txn(no_change)
                break
            except (PolicyUnmet, OutcomeUnknown, Unavailable):
                await asyncio.sleep(RETRY_BACKOFF_S)
        if not await self._is_first():  # such a failover may have happened meanwhile
            raise LeaseLost(self._lease.id)

    async def _wait_for_others(self) -> int:
        """Wait until no key is older than ours, which must still exist. Return the revision then."""
        client = self._client
        low, end = prefix_range(self._prefix)
        while True:
            found = await self._own_and_previous()
            if not found.kvs or found.kvs[0].key != self.key:
                raise LeaseLost(self._lease.id)
            if len(found.kvs) == 1:
                return found.header.revision
            self._has_seen_others = True
            awaited: tuple[bytes, ...] = (found.kvs[1].key,)
            if not found.kvs[1].lease:
                # The lock's holder may have put this key. It may delete it, or leave it behind on release.
                await self._check_oldest()
                awaited = low, end
            with suppress(HistoryCompacted):  # then look again
                async with aclosing(
                    client.watch(*awaited, start_revision=found.header.revision + 1)
                ) as events:
                    async for event in events:
                        if event.kind == "DELETE":
                            break

    async def _check_oldest(self) -> None:
        """Raise RequestRefused if the oldest key has no lease, and so would hold the lock forever."""
        found = await self._client.range(
            *prefix_range(self._prefix), sort_target="CREATE", sort_order="ASCEND", limit=1
        )
        for oldest in found:
            if not oldest.lease:
                raise RequestRefused(
                    f"the lock {_text(self._prefix[:-1])} would wait forever for the key "
                    f"{_text(oldest.key)}, which has no lease: give one of them another name",
                    code="FAILED_PRECONDITION",
                )


def _text(name: bytes) -> str:
    return printable(name.decode(errors="replace"))


async def follow_leader(client: BasicClient, name: StrOrBytes) -> AsyncGenerator[KeyValue, None]:
    """See `Client.watch_leader`."""
    last = None
    async with aclosing(states(client, to_bytes("name", name) + b"/")) as found:
        async for candidates in found:
            leader = min(candidates.kvs.values(), key=lambda kv: kv.create_revision, default=None)
            if leader is not None and leader != last:
                last = leader
                yield leader
