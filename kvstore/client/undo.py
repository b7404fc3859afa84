"""Undo: reverses one revision, or all revisions after a given one, with new writes.

Each key that the revisions put or deleted is classified by its current value and lease. The first match wins:

1. If it has the same state as before the revisions, it is already undone.
2. If it has changed since the revisions, it is never overwritten.
3. If its former lease has ended, it is not restored, since the former value would have expired by now.
4. Otherwise it is restored, or deleted if the revisions created it.

A partial undo is a *conflict* and is rejected unless the caller opts in. An ended lease is not a conflict if
all keys in cases 3 and 4 are absent, since no value is lost and no wrong value remains.

Undoing multiple revisions also covers other clients' writes. Two kinds of keys are skipped without a
conflict: the keys of locks, elections and registrations (`is_held`), and *expired* keys. A key counts as
expired if it is absent, its former lease has ended, and no txn moved it to another key.

The first pass classifies all keys and checks write permissions without writing. If the writes fit in one txn,
it is sent. Otherwise a second pass reclassifies the keys and sends one txn per page. Every txn is conditional
on its keys being unchanged since they were classified.

No other state is stored. After an interruption, the next run sees the finished keys as already undone.
"""

from collections.abc import AsyncGenerator, Awaitable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import ClassVar, Final, NamedTuple

from kvstore import registry
from kvstore.client.auth import Auth
from kvstore.client.changes import SCAN_PAGE_KEYS, SCAN_TIMEOUT_S, HistoryReader, changed_keys, narrow_ranges
from kvstore.client.errors import (
    COMPACTED_TEXT,
    FUTURE_REVISION_TEXT,
    LEASE_NOT_FOUND_TEXT,
    AppliedWithFault,
    ClientError,
    NothingWritten,
    OutcomeUnknown,
    PermissionDenied,
    PolicyUnmet,
    RequestRefused,
    Unavailable,
    is_too_large,
)
from kvstore.client.failover import Failover
from kvstore.client.history import moved_keys
from kvstore.client.operations import LARGEST_INT64, TXN_OPERATIONS_MAX, Compare, Delete, Put, Txn
from kvstore.client.permissions import has_unreadable_keys, probe, readable_ranges
from kvstore.client.results import AckReport, KeyValue, UndoProgress
from kvstore.key_ranges import RESERVED_PREFIX, KeyRange, prefix_range
from kvstore.lock_leases import KEPT_ALIVE_LEASES, LOCK_LEASES

LISTED_KEYS_MAX: Final = 1000
"""The maximum number of keys that a result lists per outcome. A revision may have changed millions."""

_TXN_BYTES_MAX: Final = 1536 * 1024
"""The default of --max-request-bytes."""
_WRITE_BYTES: Final = 32
"""The approximate request overhead of a comparison and a put, excluding the key and value."""
_ATTEMPTS_MAX: Final = 20
"""The maximum number of attempts per txn. Without a limit, a client that keeps rewriting a key with the same
value would make the undo retry forever."""


@dataclass(slots=True)
class UndoKeys:
    """The keys that share one outcome of an undo."""

    count: int = 0
    """The total number of keys."""
    keys: list[bytes] = field(default_factory=list)
    """The first thousand keys."""

    def _add(self, key: bytes) -> None:
        self.count += 1
        if len(self.keys) < LISTED_KEYS_MAX:
            self.keys.append(key)


@dataclass(slots=True)
class UndoResult:
    """The outcome of an undo for each changed key, or the predicted outcome after a dry run."""

    restored: UndoKeys = field(default_factory=UndoKeys)
    """Keys restored to their former value and lease."""
    deleted: UndoKeys = field(default_factory=UndoKeys)
    """Keys deleted because the revision created them."""
    already_undone: UndoKeys = field(default_factory=UndoKeys)
    """Keys already in their former state, for example because of an earlier undo."""
    changed: UndoKeys = field(default_factory=UndoKeys)
    """Keys skipped because their value or lease has changed since the revision."""
    lease_ended: UndoKeys = field(default_factory=UndoKeys)
    """Keys skipped because their former lease expired or was revoked."""
    reserved: UndoKeys = field(default_factory=UndoKeys)
    """The coordinator's records, which are always skipped."""
    txns: int = 0
    """The number of txns written. If it is 1, the undo was atomic."""
    revision: int = 0
    """The revision of the last txn; 0 if nothing was written."""
    is_restricted: bool = False
    """True if the user may not read all keys. Changes to unreadable keys are not undone. This is a conflict,
    but etcd cannot report it, so with etcd the undo may have been partial."""
    ack: AckReport | None = None
    """The acknowledgements of the last txn."""
    first_revision: int = 0
    """The revision of the first txn. To revert the undo, pass the preceding revision to `Client.undo_to`."""
    held: UndoKeys = field(default_factory=UndoKeys)
    """Keys of locks, elections and registrations, which `Client.undo_to` left to their holders."""
    detached: UndoKeys = field(default_factory=UndoKeys)
    """The keys in `restored` and `deleted` that were detached from a live lease. If such a key is an
    unrecognized lock or registration, its holder may not notice the loss."""

    @property
    def undone(self) -> int:
        """The number of keys that were restored or deleted."""
        return self.restored.count + self.deleted.count


class UndoConflict(RequestRefused):
    """The undo would have been partial, so nothing was written. `result` gives the reasons: the keys in
    `changed`, `lease_ended` and `reserved`, or else `is_restricted`. Pass `skip_changed=True` to undo the
    remaining keys."""

    def __init__(self, revision: int, result: UndoResult) -> None:
        phrases = {
            f"changed since revision {revision}": result.changed.count,
            "a former lease that has ended": result.lease_ended.count,
            "the prefix of the coordinator's records": result.reserved.count,
        }
        reasons = ", and ".join(
            f"{'1 key has' if count == 1 else f'{count} keys have'} {phrase}"
            for phrase, count in phrases.items()
            if count
        )
        unreadable = f"revision {revision} may have changed keys that this user cannot read"
        super().__init__(reasons or unreadable, code="FAILED_PRECONDITION")
        self.result = UndoResult(
            changed=result.changed,
            lease_ended=result.lease_ended,
            reserved=result.reserved,
            is_restricted=result.is_restricted,
        )


class UndoIncomplete(OutcomeUnknown):
    """The undo failed after it started writing. `result` holds the confirmed progress, and `__cause__` is the
    failure. Once the cause is fixed, repeating the call finishes the job."""

    retryable: ClassVar[bool] = True

    def __init__(self, cause: ClientError, result: UndoResult) -> None:
        super().__init__(cause.message, code=cause.code, endpoint=cause.endpoint, is_write=True)
        self.result = result

    def _explain(self, reason: str) -> str:
        return f"incomplete, at least {self.result.undone} keys were undone: {reason}"


class UndoPolicyUnmet(PolicyUnmet):
    """The undo completed, but its last txn did not meet the ack policy. `result` holds the outcome."""

    def __init__(self, cause: PolicyUnmet, result: UndoResult) -> None:
        super().__init__(cause.message, code=cause.code, endpoint=cause.endpoint, ack=cause.ack)
        self.result = result


class _Write(NamedTuple):
    key: bytes
    before: KeyValue | None
    """The key's state before the revision."""
    mod_revision_after: int
    """The key's `mod_revision` right after the revision; 0 if absent."""
    mod_revision: int
    """The `mod_revision` that the key must still have; 0 if it must be absent."""
    detaches: bool
    """Whether the write detaches the key from its current lease."""

    @property
    def size_bytes(self) -> int:
        return 2 * len(self.key) + len(self.before.value if self.before else b"") + _WRITE_BYTES

    @property
    def operation(self) -> Put | Delete:
        return Put(self.key, self.before.value, self.before.lease) if self.before else Delete(self.key)


class Undo:
    """A single undo of the revisions in (`_after`, `_through`]. See `Client.undo` and `undo_to`."""

    def __init__(
        self,
        reader: HistoryReader,
        calls: Failover,
        *,
        has_login: bool,
        skip_changed: bool,
        dry_run: bool,
        progress: UndoProgress | None,
    ) -> None:
        """Prepare an undo. Permissions apply only if the client has a user or certificate (`has_login`)."""
        self._reader = reader
        self._client = reader.client
        self._timeout_s = reader.timeout_s
        self._calls = calls
        self._after = self._through = 0
        self._has_login = has_login
        self._dry_run = dry_run
        self._skip_changed = skip_changed
        self._progress = progress or (lambda *_: None)
        self._is_restricted = False
        self._range: KeyRange | None = None
        """The key range to restore to a revision; None when reversing a single revision."""
        self._has_loaded_moved_keys = False
        self._moved: set[bytes] | None = None
        """The keys in the range that a txn may have moved; None if unknown, so any key may have moved."""
        self._unrestorable = UndoKeys()
        """The keys in the result's `lease_ended` that did not simply expire."""
        self._has_values_to_remove = False
        """Whether a complete undo would delete or overwrite an existing key."""
        self._compared = 0
        self._total = 0
        """The number of keys to write, according to the first pass."""
        self._result = UndoResult()
        self._policy_error: PolicyUnmet | None = None
        """Set if the last txn did not meet the ack policy. Only the last txn matters, because a member that
        acknowledges it also has all earlier ones."""

    async def reverse(self, revision: int, prefix: bytes, user: str) -> UndoResult:
        _check_revision(revision)
        self._after, self._through = revision - 1, revision
        return await self._run(self._search_ranges(prefix, user))

    async def return_to(self, revision: int, keys: KeyRange) -> UndoResult:
        _check_revision(revision)
        self._after, self._through = revision, await self._newest_revision(keys[0], at_least=revision)
        self._range = keys
        return await self._run(self._narrow([keys]))

    async def _run(self, search: Awaitable[Sequence[KeyRange]]) -> UndoResult:
        try:
            ranges = await search
            writes = await self._check(ranges)
            if not self._dry_run:
                await self._write_all(ranges, writes)
        except ClientError as error:
            cause = self._compacted_error() if error.message == COMPACTED_TEXT else error
            if self._result.txns or isinstance(error, AppliedWithFault):
                raise UndoIncomplete(cause, self._result) from cause
            if cause is error:
                raise
            raise cause from error
        if self._policy_error is not None:
            raise UndoPolicyUnmet(self._policy_error, self._result) from self._policy_error
        return self._result

    async def _search_ranges(self, prefix: bytes, user: str) -> Sequence[KeyRange]:
        """Return the ranges to search for the keys that the revision changed."""
        ranges = [prefix_range(prefix)]
        try:
            # The server checks the permission and then rejects the revision before it reads anything.
            await self._client.range(*ranges[0], revision=LARGEST_INT64, timeout_s=self._timeout_s)
        except PermissionDenied:
            if prefix or not user:
                raise
            self._is_restricted = True
            readable = await readable_ranges(Auth(self._calls, self._timeout_s), user)
            ranges = [each for each in readable if not each[0].startswith(RESERVED_PREFIX)]
            if not ranges:
                raise
        except RequestRefused as error:
            if error.message != FUTURE_REVISION_TEXT:
                raise
        await self._newest_revision(ranges[0][0], at_least=self._through)
        if self._through == 1:  # the revision of an empty store
            return []
        subranges = await self._narrow(ranges)
        if self._is_restricted and not self._skip_changed:
            if await has_unreadable_keys(self._calls, self._through, max(self._timeout_s, SCAN_TIMEOUT_S)):
                raise UndoConflict(self._through, UndoResult(is_restricted=True))
        return subranges

    async def _newest_revision(self, key: bytes, *, at_least: int) -> int:
        newest = await self._reader.newest_revision(key)
        if at_least > newest:
            text = f"revision {at_least} does not exist yet: the newest is {newest}"
            raise RequestRefused(text, code="OUT_OF_RANGE")
        return newest

    async def _narrow(self, ranges: Sequence[KeyRange]) -> Sequence[KeyRange]:
        if not await self._reader.is_retained(ranges[0][0], self._after):
            raise self._compacted_error()
        return await narrow_ranges(self._reader, ranges, self._after, self._through)

    def _compacted_error(self) -> RequestRefused:
        return RequestRefused(
            f"the state before revision {self._after + 1} is compacted: only a backup can restore it",
            code="OUT_OF_RANGE",
        )

    async def _check(self, ranges: Sequence[KeyRange]) -> list[_Write] | None:
        """Classify all keys. Return the writes if they fit in one txn. Raises UndoConflict."""
        self._result = UndoResult(is_restricted=self._is_restricted)
        first_page: list[_Write] = []
        async with aclosing(self._pages(ranges)) as pages:
            async for page in pages:
                first_page = first_page or page
                self._record(page)
                if self._has_login:
                    await self._check_permission(page)
        self._raise_on_conflict()
        self._total = self._result.undone
        return first_page if len(first_page) == self._total else None

    async def _check_permission(self, writes: Sequence[_Write]) -> None:
        """Raise PermissionDenied unless the user may write all these keys."""
        without_values = (
            Put(write.key, lease=write.before.lease) if write.before else Delete(write.key)
            for write in writes
        )
        try:
            await probe(self._client, without_values, timeout_s=self._timeout_s)
        except RequestRefused as error:
            if len(writes) == 1 or not is_too_large(error):
                raise
            await self._check_permission(writes[: len(writes) // 2])
            await self._check_permission(writes[len(writes) // 2 :])

    async def _write_all(self, ranges: Sequence[KeyRange], writes: list[_Write] | None) -> None:
        if writes is not None:
            self._result = replace(self._result, restored=UndoKeys(), deleted=UndoKeys(), detached=UndoKeys())
            await self._write(writes)
            return
        self._result, self._unrestorable = UndoResult(is_restricted=self._is_restricted), UndoKeys()
        async with aclosing(self._pages(ranges)) as pages:
            async for page in pages:
                await self._write(page)
        self._raise_on_conflict()

    async def _pages(self, ranges: Sequence[KeyRange]) -> AsyncGenerator[list[_Write]]:
        """Classify the keys and yield the required writes, in pages that each fit in a txn."""
        page: list[_Write] = []
        size_bytes = 0
        for keys in ranges:
            runs = changed_keys(self._reader, keys, self._after, self._through, self._on_compared)
            async with aclosing(runs):
                async for run in runs:
                    for write in await self._classify(run):
                        size_bytes += write.size_bytes
                        if page and (len(page) == TXN_OPERATIONS_MAX or size_bytes > _TXN_BYTES_MAX):
                            yield page
                            page, size_bytes = [], write.size_bytes
                        page.append(write)
        if page:
            yield page

    def _on_compared(self) -> None:
        self._compared += 1
        if not self._total and not self._compared % SCAN_PAGE_KEYS:
            self._progress("checking", self._compared, 0)

    async def _classify(self, run: Mapping[bytes, int]) -> list[_Write]:
        """Return the writes that a run of changed keys needs. Record the keys that need none."""
        result, writes = self._result, []
        keys = [key for key in run if not key.startswith(RESERVED_PREFIX)]
        for key in run:
            if key.startswith(RESERVED_PREFIX):
                result.reserved._add(key)
        before_kvs, current_kvs = await self._reader.read(keys, self._after), await self._reader.read(keys, 0)
        rewritten = [key for key, current in current_kvs.items() if run[key] not in (0, current.mod_revision)]
        after_kvs = current_kvs | await self._reader.read(rewritten, self._through)
        has_ended = {
            lease: await self._client.lease_status(lease, timeout_s=self._timeout_s) is None
            for lease in {kv.lease for kv in before_kvs.values() if kv.lease}
        }
        for key in keys:
            before, current = before_kvs.get(key), current_kvs.get(key)
            is_lease_gone = before is not None and has_ended.get(before.lease, False)
            if _content(current) == _content(before):
                result.already_undone._add(key)
            elif is_lease_gone and current is None and await self._has_expired(key):
                result.lease_ended._add(key)
            elif self._range and _belongs_to_holder(before, current, is_lease_gone=is_lease_gone):
                result.held._add(key)
            elif bool(current) != bool(run[key]) or _content(current) != _content(after_kvs.get(key)):
                result.changed._add(key)
            else:
                self._has_values_to_remove |= current is not None
                if is_lease_gone:
                    self._unrestorable._add(key)
                    result.lease_ended._add(key)
                else:
                    mod_revision = current.mod_revision if current else 0
                    writes.append(_Write(key, before, run[key], mod_revision, _detaches(before, current)))
        return writes

    async def _has_expired(self, key: bytes) -> bool:
        """Return whether an absent key whose former lease ended really expired and was not moved."""
        if self._range and not self._has_loaded_moved_keys:
            self._moved = await moved_keys(self._reader, self._range, self._after, self._through)
            self._has_loaded_moved_keys = True
        return self._moved is not None and key not in self._moved

    async def _write(self, writes: Sequence[_Write]) -> None:
        """Write one page. Reclassify it after a lost race, and split it if it exceeds a server limit."""
        attempts = 0
        while writes:
            self._raise_on_conflict()
            try:
                if await self._commit(writes):
                    return
            except RequestRefused as error:
                if is_too_large(error) and len(writes) > 1:
                    await self._write(writes[: len(writes) // 2])
                    writes = writes[len(writes) // 2 :]
                    continue
                if error.message != LEASE_NOT_FOUND_TEXT:
                    raise
            remaining = [
                each
                for write in writes
                for each in await self._classify({write.key: write.mod_revision_after})
            ]
            attempts += len(remaining) == len(writes)
            if attempts == _ATTEMPTS_MAX:
                raise Unavailable("another client keeps writing these keys", code="ABORTED", is_write=True)
            writes = remaining
        self._raise_on_conflict()

    async def _commit(self, writes: Sequence[_Write]) -> bool:
        """Send a txn. Return False if one of its keys has changed since it was classified."""
        txn = Txn(
            tuple(Compare("MOD", write.key, "=", write.mod_revision) for write in writes),
            tuple(write.operation for write in writes),
        )
        ack: AckReport | None
        try:
            response = await self._client.txn(txn, timeout_s=self._timeout_s)
        except NothingWritten:
            return False
        except PolicyUnmet as error:
            revision, ack, self._policy_error = error.revision, error.ack, error
        else:
            if not response.succeeded:
                return False
            revision, ack, self._policy_error = response.header.revision, response.ack, None
        self._record(writes)
        result = self._result
        result.txns, result.revision, result.ack = result.txns + 1, revision, ack
        result.first_revision = result.first_revision or revision
        self._progress("writing", result.undone, self._total)
        return True

    def _record(self, writes: Sequence[_Write]) -> None:
        for write in writes:
            (self._result.restored if write.before else self._result.deleted)._add(write.key)
            if write.detaches:
                self._result.detached._add(write.key)

    def _raise_on_conflict(self) -> None:
        conflicts = UndoResult(changed=self._result.changed, is_restricted=self._is_restricted)
        if self._has_values_to_remove:
            conflicts.lease_ended = self._unrestorable
        # Other ranges silently skip the reserved keys, as a range delete does.
        if not self._range or self._range[0].startswith(RESERVED_PREFIX):
            conflicts.reserved = self._result.reserved
        if not self._skip_changed and (
            conflicts.changed.count or conflicts.lease_ended.count or conflicts.reserved.count
        ):
            raise UndoConflict(self._through, conflicts)


def _check_revision(revision: int) -> None:
    if type(revision) is not int:
        raise TypeError(f"revision must be int, not {type(revision).__name__}")
    if revision < 1:
        raise ValueError("revision must be at least 1")


def _belongs_to_holder(before: KeyValue | None, current: KeyValue | None, *, is_lease_gone: bool) -> bool:
    """Return whether restoring `before` would take a key from its holder or revive a released lock. The
    exception is a holder that overwrote an ordinary key whose lease, if any, is still alive."""
    if current is None:
        return before is not None and is_released_by_delete(before)
    was_ordinary = before is not None and not is_held(before) and not is_lease_gone
    return is_held(current) and _detaches(before, current) and not was_ordinary


def _detaches(before: KeyValue | None, current: KeyValue | None) -> bool:
    """Return whether restoring `before` would detach a key from its lease."""
    return current is not None and current.lease not in (0, before.lease if before else 0)


def _content(kv: KeyValue | None) -> tuple[bytes, int] | None:
    return (kv.value, kv.lease) if kv else None


def is_held(kv: KeyValue) -> bool:
    """Return whether this is the key of a lock, an election or a registration, which has a live holder.

    A holder notices only at its next renewal that its key is gone, if at all. The store does not record
    whether a lease is being renewed, so these keys are distinguished from TTL keys by name and lease id.
    """
    return bool(kv.lease) and (
        _is_lock(kv)
        or kv.key.startswith(registry.PREFIX)
        or kv.lease in KEPT_ALIVE_LEASES
        or kv.lease in LOCK_LEASES
    )


def is_released_by_delete(kv: KeyValue) -> bool:
    """Return whether this lock key belongs to an etcd client, which releases it by deleting the key and
    keeping the lease. If the key were restored, it would never be released again."""
    return _is_lock(kv) and kv.lease not in LOCK_LEASES


def _is_lock(kv: KeyValue) -> bool:
    return bool(kv.lease) and kv.key.endswith(b"/%x" % kv.lease)
