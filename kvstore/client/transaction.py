"""Serializable transactions on keys, by optimistic concurrency control: `Client.transact`.

A run of the function reads at the revision of its first read, and buffers its writes. One txn then commits
them, on the condition that everything the run has read is unchanged:

    the run has read    the txn compares
    a key               its mod revision, which is 0 while it is absent
    a prefix            each listed key like that, which detects deletes; and that no key in the range is
                        newer than the revision, which detects new keys

A run that writes nothing needs no txn: it took effect at its first read, which is linearizable.

The function runs again only after a txn is known to have failed its comparisons, or if none was sent. So its
writes take effect at most once.
"""

import asyncio
import random
from dataclasses import replace
from operator import attrgetter
from typing import ClassVar, Final

from kvstore.client.acks import AckWish
from kvstore.client.arguments import StrOrBytes, to_bytes
from kvstore.client.connection import Deadline
from kvstore.client.errors import (
    COMPACTED_TEXT,
    AppliedWithFault,
    Fault,
    NothingWritten,
    RequestRefused,
    Unavailable,
    is_too_large,
)
from kvstore.client.interface import BasicClient
from kvstore.client.operations import TXN_OPERATIONS_MAX, Compare, Delete, Put, Txn, prefix_range
from kvstore.client.results import KeyValue, RangeResult

_BACKOFF_S_MIN: Final = 0.001
_BACKOFF_DOUBLINGS_MAX: Final = 4
"""The backoff begins at the duration of the failed txn, so that it suits the link and the load. If it kept
doubling, the callers that have waited longest would hardly ever get a turn."""


class TransactionConflict(Unavailable):
    """Until the timeout of `transact`, something that the function had read was always changed or compacted
    before it could commit. None of its writes took effect."""

    fault: ClassVar[Fault] = "nobody"

    def __str__(self) -> str:
        return self.message


class Transaction:
    """The keys as one run of a `transact` function sees them: at one revision, with its own writes.

    A key that it has put has 0 for its revisions and version, which are not known before the commit.
    """

    def __init__(self, client: BasicClient, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._revision = 0
        self._reads: dict[bytes, KeyValue | None] = {}
        self._listings: dict[bytes, RangeResult] = {}
        self._writes: dict[bytes, Put | Delete] = {}
        self._is_outdated = False
        """Whether a key that it has read is known to have changed, so that a txn would fail."""
        self._is_compacted = False
        self._has_ended = False

    async def get(self, key: StrOrBytes) -> KeyValue | None:
        """Return one key, or None if it does not exist."""
        key = to_bytes("key", key)
        self._check_running()
        if key in self._writes:
            return self._written(key)
        if key not in self._reads:
            self._reads[key] = await self._read_key(key)
        return self._reads[key]

    async def get_prefix(self, prefix: StrOrBytes) -> RangeResult:
        """Return all keys that begin with `prefix`, in ascending order. Each one counts as read."""
        prefix = to_bytes("prefix", prefix)
        self._check_running()
        if prefix not in self._listings:
            self._listings[prefix] = await self._read(prefix, is_prefix=True)
            self._reads.update((kv.key, kv) for kv in self._listings[prefix])
        listing = self._listings[prefix]
        kvs = [kv for kv in listing if kv.key not in self._writes]
        kvs += filter(None, (self._written(key) for key in self._writes if key.startswith(prefix)))
        kvs.sort(key=attrgetter("key"))
        header = replace(listing.header, revision=self._revision)
        return RangeResult(header, tuple(kvs), more=False, count=len(kvs))

    def put(
        self, key: StrOrBytes, value: StrOrBytes = b"", *, lease: int = 0, ttl_s: int | None = None
    ) -> None:
        """Set `key` to `value` when the transaction commits. The options are those of `Client.put`."""
        key = to_bytes("key", key)
        self._check_running()
        self._writes[key] = Put(key, to_bytes("value", value), lease, ttl_s=ttl_s)

    def delete(self, key: StrOrBytes) -> None:
        """Delete `key`, if it exists, when the transaction commits."""
        key = to_bytes("key", key)
        self._check_running()
        self._writes[key] = Delete(key)

    def _check_running(self) -> None:
        if self._has_ended:
            raise RuntimeError("the transaction has ended: use it only until its function returns")

    def _written(self, key: bytes) -> KeyValue | None:
        write = self._writes[key]
        if isinstance(write, Delete):
            return None
        return KeyValue(key, to_bytes("value", write.value), 0, 0, 0, write.lease)

    async def _read_key(self, key: bytes) -> KeyValue | None:
        """Read a key at the transaction's revision. That is usually its latest version, which a member finds
        much faster, and without asking the leader."""
        if self._revision:
            latest = await self._client.range(key, serializable=True, timeout_s=self._timeout_s)
            kv = next(iter(latest), None)
            valid_from = kv.mod_revision if kv else latest.header.revision
            if valid_from <= self._revision <= latest.header.revision:
                return kv
            self._is_outdated |= kv is not None and kv.mod_revision > self._revision
        return next(iter(await self._read(key, is_prefix=False)), None)

    async def _read(self, key: bytes, *, is_prefix: bool) -> RangeResult:
        """Read at the transaction's revision. The first response determines it."""
        read, revision = self._client.get_prefix if is_prefix else self._client.range, self._revision
        try:
            found = await read(key, revision=revision, timeout_s=self._timeout_s)
        except RequestRefused as error:
            self._is_compacted |= error.message == COMPACTED_TEXT
            raise
        self._revision = self._revision or found.header.revision
        if not revision and found.header.revision != self._revision:  # a concurrent read was answered first
            return await self._read(key, is_prefix=is_prefix)
        return found

    def _to_txn(self) -> Txn:
        keys = (Compare("MOD", key, "=", kv.mod_revision if kv else 0) for key, kv in self._reads.items())
        ranges = map(prefix_range, self._listings)
        prefixes = (Compare("MOD", key, "<", self._revision + 1, range_end) for key, range_end in ranges)
        return Txn((*keys, *prefixes), tuple(self._writes.values()))


class Attempts[Result]:
    """The runs of one call of `transact`. Each sets `result` in a `with` block, and then calls `commit`."""

    result: Result

    def __init__(self, client: BasicClient, ack: AckWish | None, deadline: Deadline) -> None:
        self._client = client
        self._ack = ack
        self._deadline = deadline
        self._conflicts = 0

    def __enter__(self) -> Transaction:
        # Each request gets the whole timeout. A txn that was cut short would have an unknown outcome.
        self._transaction = Transaction(self._client, self._deadline.limit_s)
        return self._transaction

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        """End the run. If its revision was compacted, discard whatever the function made of that error."""
        self._transaction._has_ended = True
        return self._transaction._is_compacted and isinstance(error, Exception)

    async def commit(self) -> bool:
        """Commit the latest run. After a conflict, back off and return False. Raises ClientError."""
        now_s = asyncio.get_running_loop().time
        sent_s = now_s()
        if not self._transaction._is_compacted and await self._write():
            return True
        backoff_s = max(now_s() - sent_s, _BACKOFF_S_MIN) * 2 ** min(self._conflicts, _BACKOFF_DOUBLINGS_MAX)
        self._conflicts += 1
        if not self._deadline.left_s:
            raise TransactionConflict(
                f"nothing was written: for {self._deadline.limit_s:g} s, what the function had read kept "
                f"changing before it could commit (runs: {self._conflicts}). Retry, or raise timeout_s",
                code="ABORTED",
                is_write=True,
            )
        await asyncio.sleep(random.uniform(0, min(backoff_s, self._deadline.left_s)))
        return False

    async def _write(self) -> bool:
        """Send the writes of the latest run, if it has any. Return False after a conflict."""
        if not self._transaction._writes:
            return True
        if self._transaction._is_outdated:
            return False
        txn = self._transaction._to_txn()
        try:
            return (await self._client.txn(txn, ack=self._ack, timeout_s=self._deadline.limit_s)).succeeded
        except (AppliedWithFault, NothingWritten) as error:
            if error.succeeded is False:
                return False
            error.result = self.result
            raise
        except RequestRefused as error:
            if not is_too_large(error):
                raise
            raise RequestRefused(
                f"the transaction does not fit into one txn, so split it: it reads {len(txn.compare):,} keys "
                f"and prefixes, and writes {len(txn.success):,} keys, in {txn.to_request().ByteSize():,} "
                f"bytes. By default, the limits are {TXN_OPERATIONS_MAX} of each (--max-txn-ops) and 1.5 MiB "
                "(--max-request-bytes)",
                code=error.code,
                endpoint=error.endpoint,
                is_write=True,
            ) from error
