"""Undo: reverses what one revision did, or all revisions since one, by new writes.

Each key that they have put or deleted is judged by its value and lease now. The first row that fits counts:

    as before the revisions                                 already undone
    not as the revisions left it                            changed since: never written
    as the revisions left it, but its former lease is gone  not written, since that value would be gone too
    as the revisions left it                                restored, or deleted if they created it

An undo that would be partial is a *conflict*, and is refused unless the caller accepts a part. An ended lease
is no conflict if all keys in the last two rows are absent: then no value is lost, and no wrong one stays.

An undo of all revisions since one also meets what other clients have done meanwhile. It leaves two kinds of
keys alone, without a conflict: those of locks, elections and registrations (`is_held`), and those that
have *expired*. Such a key is absent, its former lease has ended, and no txn has moved it to another key.

A first pass judges all keys, checks that the user may write them, and writes nothing. If the writes fit into
one txn, that is sent. Otherwise a second pass judges the keys again, and sends a txn for each page. Every txn
requires that its keys are still as they were judged.

Nothing else is stored. An interruption leaves some keys undone, which the next run finds in the first row.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar, Final, Literal, NamedTuple, TypeAlias

from kvstore import registry
from kvstore.client.auth import Auth
from kvstore.client.changes import SCAN_PAGE_KEYS, SCAN_TIMEOUT_S, HistoryReader, changed_keys, narrowed
from kvstore.client.errors import (
    COMPACTED_TEXT,
    FUTURE_REVISION_TEXT,
    LEASE_NOT_FOUND_TEXT,
    AppliedWithFault,
    ClientError,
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
from kvstore.client.results import AckReport, KeyValue
from kvstore.key_ranges import RESERVED_PREFIX, KeyRange, prefix_range
from kvstore.lock_leases import KEPT_ALIVE_LEASES, LOCK_LEASES

LISTED_KEYS_MAX: Final = 1000
"""How many keys of each kind a result lists. A revision may have changed millions."""

_TXN_BYTES_MAX: Final = 1536 * 1024
"""The default of --max-request-bytes."""
_WRITE_BYTES: Final = 32
"""About what a comparison and a put take in a request, besides key and value."""
_ATTEMPTS_MAX: Final = 20
"""How often the same txn may lose a race. Somebody may put a key again and again with the same value."""

UndoProgress: TypeAlias = Callable[[Literal["checking", "writing"], int, int], None]
"""Called with the stage, the number of keys done in it, and their total, which is 0 while it is unknown."""


@dataclass(slots=True)
class UndoKeys:
    """The keys with one outcome of an undo."""

    count: int = 0
    """How many there are."""
    keys: list[bytes] = field(default_factory=list)
    """The first thousand of them."""

    def _add(self, key: bytes) -> None:
        self.count += 1
        if len(self.keys) < LISTED_KEYS_MAX:
            self.keys.append(key)


@dataclass(slots=True)
class UndoResult:
    """What an undo has done with the keys that the revision had changed, or would do after a dry run."""

    restored: UndoKeys = field(default_factory=UndoKeys)
    """Keys that have their former value and lease again."""
    deleted: UndoKeys = field(default_factory=UndoKeys)
    """Keys that the revision had created."""
    already_undone: UndoKeys = field(default_factory=UndoKeys)
    """Keys that were as before the revision, for example because of an earlier undo."""
    changed: UndoKeys = field(default_factory=UndoKeys)
    """Keys that were left alone because their value or lease has changed since the revision."""
    lease_ended: UndoKeys = field(default_factory=UndoKeys)
    """Keys that were left alone because their former lease has expired or was revoked."""
    reserved: UndoKeys = field(default_factory=UndoKeys)
    """The coordinator's records, which are always left alone."""
    txns: int = 0
    """The number of txns that were written. With one, the undo was atomic."""
    revision: int = 0
    """The revision of the last of them; 0 if nothing was written."""
    is_restricted: bool = False
    """True if the user may not read all keys. Whatever the revision did to the others is not undone. That is
    a conflict, but etcd cannot report it, so there the undo may have been partial."""
    ack: AckReport | None = None
    """The acknowledgements of the last txn."""
    first_revision: int = 0
    """The revision of the first txn. To take the undo back, pass the one before it to `Client.undo_to`."""
    held: UndoKeys = field(default_factory=UndoKeys)
    """Keys of locks, elections and registrations, which `Client.undo_to` has left to their holders."""
    detached: UndoKeys = field(default_factory=UndoKeys)
    """Those of `restored` and `deleted` that were taken off a running lease. If such a key is a lock or a
    registration that was not recognized, its holder may not notice the loss."""

    @property
    def undone(self) -> int:
        """The number of keys that were restored or deleted."""
        return self.restored.count + self.deleted.count


class UndoConflict(RequestRefused):
    """Only a part could be undone, so the undo has written nothing. `result` has the reasons: the keys in
    `changed`, `lease_ended` and `reserved`, or else `is_restricted`. Pass `skip_changed=True` to undo the
    rest."""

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
    """An undo has failed after it had begun to write. `result` says what is done for certain, and `__cause__`
    what has failed. Once that is put right, the same call finishes the job."""

    retryable: ClassVar[bool] = True

    def __init__(self, cause: ClientError, result: UndoResult) -> None:
        super().__init__(cause.message, code=cause.code, endpoint=cause.endpoint, is_write=True)
        self.result = result

    def _explain(self, reason: str) -> str:
        return f"incomplete, at least {self.result.undone} keys are undone: {reason}"


class UndoPolicyUnmet(PolicyUnmet):
    """An undo is complete, but its last txn has not met the ack policy. `result` says what it has done."""

    def __init__(self, cause: PolicyUnmet, result: UndoResult) -> None:
        super().__init__(cause.message, code=cause.code, endpoint=cause.endpoint, ack=cause.ack)
        self.result = result


class _Write(NamedTuple):
    key: bytes
    before: KeyValue | None
    """What the key was before the revision."""
    left_revision: int
    """The `mod_revision` with which the revision left it; 0 if absent."""
    mod_revision: int
    """What it must still have; 0 if it must be absent."""
    detaches: bool
    """Whether it takes the key off its present lease."""

    @property
    def size_bytes(self) -> int:
        return 2 * len(self.key) + len(self.before.value if self.before else b"") + _WRITE_BYTES

    @property
    def operation(self) -> Put | Delete:
        return Put(self.key, self.before.value, self.before.lease) if self.before else Delete(self.key)


class Undo:
    """One undo, of the revisions above `_after` and up to `_through`. See `Client.undo` and `undo_to`."""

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
        """Prepare an undo. `has_login`: whether the client has a user or a certificate. If not, no
        permissions apply."""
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
        """The keys that return to a revision; None if one revision is reversed."""
        self._has_read_moves = False
        self._moved: set[bytes] | None = None
        """The keys of that range that a txn may have moved; None if any may have been."""
        self._unrestorable = UndoKeys()
        """The keys of the result's `lease_ended` that have not merely expired."""
        self._has_values_to_remove = False
        """Whether a complete undo would delete or overwrite an existing key."""
        self._compared = 0
        self._total = 0
        """How many keys the first pass has found to write."""
        self._result = UndoResult()
        self._unmet: PolicyUnmet | None = None
        """The error of the last txn. Members that acknowledge a txn have all earlier ones too."""

    async def reverse(self, revision: int, prefix: bytes, user: str) -> UndoResult:
        _check_revision(revision)
        self._after, self._through = revision - 1, revision
        return await self._run(self._ranges_of_revision(prefix, user))

    async def return_to(self, revision: int, keys: KeyRange) -> UndoResult:
        _check_revision(revision)
        self._after, self._through = revision, await self._newest_revision(keys[0], at_least=revision)
        self._range = keys
        return await self._run(self._narrowed([keys]))

    async def _run(self, search: Awaitable[Sequence[KeyRange]]) -> UndoResult:
        try:
            ranges = await search
            writes = await self._check(ranges)
            if not self._dry_run:
                await self._write_all(ranges, writes)
        except ClientError as error:
            cause = self._compacted() if error.message == COMPACTED_TEXT else error
            # An applied fault does not say whether the comparisons of its txn held.
            if self._result.txns or isinstance(error, AppliedWithFault):
                raise UndoIncomplete(cause, self._result) from cause
            if cause is error:
                raise
            raise cause from error
        if self._unmet is not None:
            raise UndoPolicyUnmet(self._unmet, self._result) from self._unmet
        return self._result

    async def _ranges_of_revision(self, prefix: bytes, user: str) -> Sequence[KeyRange]:
        """Return where to look for the keys that the revision has changed."""
        ranges = [prefix_range(prefix)]
        try:
            # The server checks the permission, and then refuses the revision before it reads anything.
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
        if self._through == 1:  # that of an empty store
            return []
        found = await self._narrowed(ranges)
        if self._is_restricted and not self._skip_changed:
            if await has_unreadable_keys(self._calls, self._through, max(self._timeout_s, SCAN_TIMEOUT_S)):
                raise UndoConflict(self._through, UndoResult(is_restricted=True))
        return found

    async def _newest_revision(self, key: bytes, *, at_least: int) -> int:
        newest = await self._reader.newest_revision(key)
        if at_least > newest:
            text = f"there is no revision {at_least} yet: the newest is {newest}"
            raise RequestRefused(text, code="OUT_OF_RANGE")
        return newest

    async def _narrowed(self, ranges: Sequence[KeyRange]) -> Sequence[KeyRange]:
        if not await self._reader.is_kept(ranges[0][0], self._after):
            raise self._compacted()
        return await narrowed(self._reader, ranges, self._after, self._through)

    def _compacted(self) -> RequestRefused:
        return RequestRefused(
            f"the state before revision {self._after + 1} is compacted: only a backup can bring it back",
            code="OUT_OF_RANGE",
        )

    async def _check(self, ranges: Sequence[KeyRange]) -> list[_Write] | None:
        """Judge all keys. Return the writes if they fit into one txn. Raises UndoConflict."""
        self._result = UndoResult(is_restricted=self._is_restricted)
        first: list[_Write] = []
        async with aclosing(self._pages(ranges)) as pages:
            async for page in pages:
                first = first or page
                self._record(page)
                if self._has_login:
                    await self._check_permission(page)
        self._refuse_conflict()
        self._total = self._result.undone
        return first if len(first) == self._total else None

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
        self._refuse_conflict()

    async def _pages(self, ranges: Sequence[KeyRange]) -> AsyncGenerator[list[_Write], None]:
        """Judge the keys, and yield the writes that they need, as many at a time as fit into a txn."""
        page: list[_Write] = []
        size_bytes = 0
        for keys in ranges:
            runs = changed_keys(self._reader, keys, self._after, self._through, self._on_compared)
            async with aclosing(runs):
                async for run in runs:
                    for write in await self._judge(run):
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

    async def _judge(self, run: Mapping[bytes, int]) -> list[_Write]:
        """Return the writes that a run of changed keys needs. Record the keys that need none."""
        result, writes = self._result, []
        keys = [key for key in run if not key.startswith(RESERVED_PREFIX)]
        for key in run:
            if key.startswith(RESERVED_PREFIX):
                result.reserved._add(key)
        befores, nows = await self._reader.read(keys, self._after), await self._reader.read(keys, 0)
        rewritten = [key for key, now in nows.items() if run[key] not in (0, now.mod_revision)]
        lefts = nows | await self._reader.read(rewritten, self._through)
        has_ended = {
            lease: await self._client.lease_status(lease, timeout_s=self._timeout_s) is None
            for lease in {kv.lease for kv in befores.values() if kv.lease}
        }
        for key in keys:
            before, now = befores.get(key), nows.get(key)
            is_lease_gone = before is not None and has_ended.get(before.lease, False)
            if _content(now) == _content(before):
                result.already_undone._add(key)
            elif is_lease_gone and now is None and await self._has_expired(key):
                result.lease_ended._add(key)
            elif self._range and _is_left_to_holder(before, now, is_lease_gone=is_lease_gone):
                result.held._add(key)
            elif bool(now) != bool(run[key]) or _content(now) != _content(lefts.get(key)):
                result.changed._add(key)
            else:
                self._has_values_to_remove |= now is not None
                if is_lease_gone:
                    self._unrestorable._add(key)
                    result.lease_ended._add(key)
                else:
                    mod_revision = now.mod_revision if now else 0
                    writes.append(_Write(key, before, run[key], mod_revision, _detaches(before, now)))
        return writes

    async def _has_expired(self, key: bytes) -> bool:
        """Return whether an absent key, whose former lease has ended, expired rather than being moved by a
        txn."""
        if self._range and not self._has_read_moves:
            self._moved = await moved_keys(self._reader, self._range, self._after, self._through)
            self._has_read_moves = True
        return self._moved is not None and key not in self._moved

    async def _write(self, writes: Sequence[_Write]) -> None:
        """Write one page. Judge it again after a race, and split it if the server's limits are lower."""
        attempts = 0
        while writes:
            self._refuse_conflict()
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
            rest = [each for write in writes for each in await self._judge({write.key: write.left_revision})]
            attempts += len(rest) == len(writes)
            if attempts == _ATTEMPTS_MAX:
                raise Unavailable("another client keeps writing these keys", code="ABORTED", is_write=True)
            writes = rest
        self._refuse_conflict()

    async def _commit(self, writes: Sequence[_Write]) -> bool:
        """Send a txn. Return False if one of its keys has changed since it was judged."""
        txn = Txn(
            tuple(Compare("MOD", write.key, "=", write.mod_revision) for write in writes),
            tuple(write.operation for write in writes),
        )
        ack: AckReport | None
        try:
            done = await self._client.txn(txn, timeout_s=self._timeout_s)
        except PolicyUnmet as error:
            if not await self._has_succeeded(writes, error):
                return False
            revision, ack, self._unmet = error.revision, error.ack, error
        else:
            if not done.succeeded:
                return False
            revision, ack, self._unmet = done.header.revision, done.ack, None
        self._record(writes)
        result = self._result
        result.txns, result.revision, result.ack = result.txns + 1, revision, ack
        result.first_revision = result.first_revision or revision
        self._progress("writing", result.undone, self._total)
        return True

    async def _has_succeeded(self, writes: Sequence[_Write], error: PolicyUnmet) -> bool:
        """Return whether the comparisons of a txn held, which `error` does not say. Raise it if the keys
        cannot be read at its revision."""
        if revision := error.revision:
            with suppress(ClientError):
                for write in writes:
                    left = await self._reader.read([write.key], revision)
                    if _content(left.get(write.key)) != _content(write.before):
                        return False
                return True
        raise error

    def _record(self, writes: Sequence[_Write]) -> None:
        for write in writes:
            (self._result.restored if write.before else self._result.deleted)._add(write.key)
            if write.detaches:
                self._result.detached._add(write.key)

    def _refuse_conflict(self) -> None:
        found = UndoResult(changed=self._result.changed, is_restricted=self._is_restricted)
        if self._has_values_to_remove:
            found.lease_ended = self._unrestorable
        if not self._range or self._range[0].startswith(RESERVED_PREFIX):  # else spared, as by a range delete
            found.reserved = self._result.reserved
        if not self._skip_changed and (
            found.changed.count or found.lease_ended.count or found.reserved.count
        ):
            raise UndoConflict(self._through, found)


def _check_revision(revision: int) -> None:
    if type(revision) is not int:
        raise TypeError(f"revision must be int, not {type(revision).__name__}")
    if revision < 1:
        raise ValueError("revision must be at least 1")


def _is_left_to_holder(before: KeyValue | None, now: KeyValue | None, *, is_lease_gone: bool) -> bool:
    """Return whether a return to `before` would take a key from its holder, or revive a released lock. A key
    is not its holder's if that has overwritten ordinary data, which would otherwise still be there."""
    if now is None:
        return before is not None and is_released_by_delete(before)
    was_ordinary = before is not None and not is_held(before) and not is_lease_gone
    return is_held(now) and _detaches(before, now) and not was_ordinary


def _detaches(before: KeyValue | None, now: KeyValue | None) -> bool:
    """Return whether a return to `before` would take a key off its lease."""
    return now is not None and now.lease not in (0, before.lease if before else 0)


def _content(kv: KeyValue | None) -> tuple[bytes, int] | None:
    return (kv.value, kv.lease) if kv else None


def is_held(kv: KeyValue) -> bool:
    """Return whether this is the key of a lock, an election or a registration, which has a live holder.

    A holder notices only at its next renewal that its key is gone, if at all. The store does not record
    whether anybody renews a lease, so these keys are told from keys with a TTL by their names and lease ids.
    """
    return bool(kv.lease) and (
        _is_lock(kv)
        or kv.key.startswith(registry.PREFIX)
        or kv.lease in KEPT_ALIVE_LEASES
        or kv.lease in LOCK_LEASES
    )


def is_released_by_delete(kv: KeyValue) -> bool:
    """Return whether this is a lock of one of etcd's clients, which delete the key and keep the lease.
    If the key were restored, nobody would release it again."""
    return _is_lock(kv) and kv.lease not in LOCK_LEASES


def _is_lock(kv: KeyValue) -> bool:
    return bool(kv.lease) and kv.key.endswith(b"/%x" % kv.lease)
