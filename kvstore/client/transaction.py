"""What one run of a `transact` function reads and writes. `attempts.py` commits it, or runs it again.

A run reads at the revision of its first read, and buffers its writes. One txn then commits them, on the
condition that everything the run has read is unchanged:

    the run has read    the txn compares
    a key               its mod revision, which is 0 while it is absent
    a prefix            each listed key like that, which detects deletes; and that no key in the range is
                        newer than the revision, which detects new keys

The range of a listing that has reached its limit ends after its last key.
"""

from dataclasses import replace
from operator import attrgetter

from kvstore.client.arguments import StrOrBytes, to_bytes
from kvstore.client.errors import COMPACTED_TEXT, RequestRefused
from kvstore.client.interface import BasicClient
from kvstore.client.operations import Compare, Delete, Put, Range, Txn, prefix_range
from kvstore.client.own_writes import OwnWrite
from kvstore.client.results import Header, KeyValue, RangeResult
from kvstore.key_ranges import KeyRange, overlap


class Transaction:
    """The keys as one run of a `transact` function sees them: at one revision, with its own writes.

    A key that it has put has 0 for its revisions and version, which are not known before the commit.
    """

    def __init__(self, client: BasicClient, timeout_s: float, *, read_only: bool = False) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._is_read_only = read_only
        self._header: Header | None = None
        """That of the first response, which determines the revision."""
        self._reads: dict[bytes, KeyValue | None] = {}
        self._listings: dict[bytes, RangeResult] = {}
        """The first keys of each prefix, which may be more than the function has seen."""
        self._ranges: dict[bytes, KeyRange] = {}
        """The part of each prefix that the function has seen."""
        self._writes: dict[bytes, Put | Delete] = {}
        self._is_outdated = False
        """Whether a key that it has read is known to have changed, so that a txn would fail."""
        self._own_writes: list[OwnWrite] = []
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

    async def get_prefix(self, prefix: StrOrBytes, *, limit: int | None = None) -> RangeResult:
        """Return the keys that begin with `prefix`, in ascending order. Each one counts as read.

        With `limit`, return only that many of the first keys. If there are that many, changes after the last
        of them are no conflict, and the result's `more` is true, since further keys may follow.
        """
        prefix = to_bytes("prefix", prefix)
        self._check_running()
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ValueError(f"limit must be at least 1, or None for all keys, not {limit!r}")
        listing = await self._list(prefix, limit)
        kvs = [kv for kv in listing if kv.key not in self._writes]
        kvs += filter(None, (self._written(key) for key in self._writes if key.startswith(prefix)))
        kvs = sorted(kvs, key=attrgetter("key"))[:limit]
        whole, is_cut = prefix_range(prefix), len(kvs) == limit
        seen = (whole[0], kvs[-1].key + b"\0") if is_cut else whole
        self._reads.update((kv.key, kv) for kv in listing if not is_cut or kv.key < seen[1])
        earlier = self._ranges.get(prefix, seen)
        self._ranges[prefix] = whole if whole in (earlier, seen) else max(earlier, seen)
        header = replace(listing.header, revision=self._revision)
        return RangeResult(header, tuple(kvs), more=is_cut, count=len(kvs))

    def put(
        self, key: StrOrBytes, value: StrOrBytes = b"", *, lease: int = 0, ttl_s: int | None = None
    ) -> None:
        """Set `key` to `value` when the transaction commits. The options are those of `Client.put`."""
        key = to_bytes("key", key)
        self._check_writable()
        self._writes[key] = Put(key, to_bytes("value", value), lease, ttl_s=ttl_s)

    def delete(self, key: StrOrBytes) -> None:
        """Delete `key`, if it exists, when the transaction commits."""
        key = to_bytes("key", key)
        self._check_writable()
        self._writes[key] = Delete(key)

    @property
    def _revision(self) -> int:
        return self._header.revision if self._header else 0

    def _check_running(self) -> None:
        if self._has_ended:
            raise RuntimeError("the transaction has ended: use it only until its function returns")

    def _check_writable(self) -> None:
        self._check_running()
        if self._is_read_only:
            raise RuntimeError("the transaction cannot write, since transact was called with read_only=True")

    def _written(self, key: bytes) -> KeyValue | None:
        write = self._writes[key]
        if isinstance(write, Delete):
            return None
        return KeyValue(key, to_bytes("value", write.value), 0, 0, 0, write.lease)

    async def _list(self, prefix: bytes, limit: int | None) -> RangeResult:
        """Return the stored keys of a prefix: all of them, or enough for `limit` to survive the deletes."""
        while True:  # another task of the function may delete more during the read
            deleted = (key for key, write in self._writes.items() if isinstance(write, Delete))
            needed = limit + sum(key.startswith(prefix) for key in deleted) if limit else 0
            listing = self._listings.get(prefix)
            if listing is not None and (not listing.more or 0 < needed <= len(listing.kvs)):
                return listing
            self._listings[prefix] = await self._read(prefix, is_prefix=True, limit=needed)

    async def _read_key(self, key: bytes) -> KeyValue | None:
        """Read a key at the transaction's revision. That is usually its latest version, which a member finds
        much faster, and without asking the leader."""
        if revision := self._revision:
            latest = await self._client.range(key, serializable=True, timeout_s=self._timeout_s)
            kv = next(iter(latest), None)
            valid_from = kv.mod_revision if kv else latest.header.revision
            if valid_from <= revision <= latest.header.revision:
                return kv
            self._is_outdated |= kv is not None and kv.mod_revision > revision
        return next(iter(await self._read(key, is_prefix=False)), None)

    async def _read(self, key: bytes, *, is_prefix: bool, limit: int = 0) -> RangeResult:
        """Read at the transaction's revision. The first response determines it."""
        client, revision, timeout_s = self._client, self._revision, self._timeout_s
        try:
            if limit:
                found = await client.range(
                    *prefix_range(key), limit=limit, revision=revision, timeout_s=timeout_s
                )
            else:
                read = client.get_prefix if is_prefix else client.range
                found = await read(key, revision=revision, timeout_s=timeout_s)
        except RequestRefused as error:
            self._is_compacted |= error.message == COMPACTED_TEXT
            raise
        self._header = self._header or found.header
        if not revision and found.header.revision != self._revision:  # a concurrent read was answered first
            return await self._read(key, is_prefix=is_prefix, limit=limit)
        return found

    def _to_txn(self) -> Txn:
        keys = (Compare("MOD", key, "=", kv.mod_revision if kv else 0) for key, kv in self._reads.items())
        ranges = (Compare("MOD", key, "<", self._revision + 1, end) for key, end in self._ranges.values())
        return Txn((*keys, *ranges), tuple(self._writes.values()))

    # --- why it has conflicted ------------------------------------------------------------------------------

    def _record_own_write(self, write: OwnWrite) -> None:
        if not self._has_ended:  # a task that the function has started may go on writing
            self._own_writes.append(write)

    def _key_changed_by_itself(self) -> bytes | None:
        """Return a key that the function has read here, and changed directly after this revision."""
        if not (self._own_writes and self._header):
            return None
        read = [*((key, b"") for key in self._reads), *self._ranges.values()]
        for write in self._own_writes:
            if write.cluster_id == self._header.cluster_id and write.revision > self._revision:
                for keys in (each for each in read if overlap(each, write.keys)):
                    return max(keys[0], write.keys[0])
        return None

    async def _changed_key(self, timeout_s: float) -> bytes | None:
        """Return a key that differs now from what the function has read. Raises ClientError."""
        reads = [Range(key, keys_only=True) for key in self._reads]
        reads += (
            Range(*keys, limit=1, keys_only=True, min_mod_revision=self._revision + 1)
            for keys in self._ranges.values()
        )
        found = (await self._client.txn(Txn(success=tuple(reads)), timeout_s=timeout_s)).responses
        for read, result in zip(reads, found, strict=True):
            assert isinstance(result, RangeResult)
            if result.kvs and result.kvs[0].mod_revision > self._revision:
                return result.kvs[0].key
            if not (result.kvs or read.range_end) and self._reads[key := to_bytes("key", read.key)]:
                return key
        return None
