"""Undo: reverses what one revision did, by new writes.

Each key that the revision has put or deleted is judged by what it is now. The first row that fits counts:

    as before the revision (value and lease, or absent)    already undone
    not as the revision left it (that version, or absent)  changed since: never written
    as the revision left it, but the former lease is gone  not written, since the key would be gone too
    as the revision left it                                restored, or deleted if the revision created it

A first pass judges all keys, checks that the user may write them, and writes nothing. If the writes fit into
one txn, that is sent. Otherwise a second pass judges the keys again, and sends a txn for each page. Every txn
requires that its keys are still as they were judged.

Nothing else is stored. An interruption leaves some keys undone, which the next run finds in the first row.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import ClassVar, Final, Literal, NamedTuple, TypeAlias

from kvstore.client.acks import revision_in
from kvstore.client.auth import Auth
from kvstore.client.changed_keys import changed_keys, narrowed, span_of
from kvstore.client.changes import SCAN_PAGE_KEYS, Past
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
    is_too_large,
)
from kvstore.client.failover import Failover
from kvstore.client.operations import LARGEST_INT64, TXN_OPERATIONS_MAX, Compare, Delete, Put, Txn
from kvstore.client.probe import probe
from kvstore.client.readable import readable_ranges
from kvstore.client.results import AckReport, KeyValue
from kvstore.key_ranges import RESERVED_PREFIX, KeyRange, prefix_range

LISTED_KEYS_MAX: Final = 1000
"""How many keys of each kind a result lists. A revision may have changed millions."""

_TXN_BYTES_MAX: Final = 1536 * 1024
"""The default of --max-request-bytes."""
_WRITE_BYTES: Final = 32
"""About what a comparison and a put take in a request, besides key and value."""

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
    """Keys that were left alone because they have changed since the revision."""
    lease_ended: UndoKeys = field(default_factory=UndoKeys)
    """Keys that were left alone because their former lease has expired or was revoked."""
    reserved: UndoKeys = field(default_factory=UndoKeys)
    """The coordinator's records, which are always left alone."""
    txns: int = 0
    """The number of txns that were written. With one, the undo was atomic."""
    revision: int = 0
    """The revision of the last of them; 0 if nothing was written."""
    is_restricted: bool = False
    """True if the user may not read all keys. Whatever the revision did to the others is not undone."""
    ack: AckReport | None = None
    """The acknowledgements of the last txn."""

    @property
    def undone(self) -> int:
        """The number of keys that were restored or deleted."""
        return self.restored.count + self.deleted.count


class UndoConflict(RequestRefused):
    """Some keys have changed since the revision, so the undo has written nothing. `result.changed` lists
    them. Pass `skip_changed=True` to undo the rest."""

    def __init__(self, revision: int, result: UndoResult) -> None:
        keys = "1 key has" if result.changed.count == 1 else f"{result.changed.count} keys have"
        super().__init__(f"{keys} changed since revision {revision}", code="FAILED_PRECONDITION")
        self.result = UndoResult(changed=result.changed, is_restricted=result.is_restricted)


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
    mod_revision: int
    """What it must still have; 0 if it must be absent."""

    @property
    def size_bytes(self) -> int:
        return 2 * len(self.key) + len(self.before.value if self.before else b"") + _WRITE_BYTES

    @property
    def operation(self) -> Put | Delete:
        return Put(self.key, self.before.value, self.before.lease) if self.before else Delete(self.key)


class Undo:
    """One undo of a revision. See `Client.undo`."""

    def __init__(
        self, past: Past, calls: Failover, revision: int, *, skip_changed: bool, progress: UndoProgress | None
    ) -> None:
        if type(revision) is not int:
            raise TypeError(f"revision must be int, not {type(revision).__name__}")
        if revision < 1:
            raise ValueError("revision must be at least 1")
        self._past = past
        self._client = past.client
        self._timeout_s = past.timeout_s
        self._calls = calls
        self._revision = revision
        self._skip_changed = skip_changed
        self._progress = progress or (lambda *_: None)
        self._is_restricted = False
        self._compared = 0
        self._total = 0
        """How many keys the first pass has found to write."""
        self._result = UndoResult()
        self._unmet: PolicyUnmet | None = None
        """The error of the last txn. Members that acknowledge a txn have all earlier ones too."""

    async def run(self, prefix: bytes, user: str, *, has_login: bool, dry_run: bool) -> UndoResult:
        """`has_login`: whether the client has a user or a certificate. If not, no permissions apply."""
        try:
            ranges = await self._ranges(prefix, user)
            writes = await self._check(ranges, has_login=has_login)
            if not dry_run:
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

    async def _ranges(self, prefix: bytes, user: str) -> Sequence[KeyRange]:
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
        newest = await self._past.newest_revision(ranges[0][0])
        if self._revision > newest:
            text = f"there is no revision {self._revision} yet: the newest is {newest}"
            raise RequestRefused(text, code="OUT_OF_RANGE")
        if self._revision == 1:  # that of an empty store
            return []
        if not await self._past.is_kept(ranges[0][0], self._revision - 1):
            raise self._compacted()
        return await narrowed(self._past, ranges, self._revision)

    def _compacted(self) -> RequestRefused:
        return RequestRefused(
            f"the state before revision {self._revision} is compacted: only a backup can bring it back",
            code="OUT_OF_RANGE",
        )

    async def _check(self, ranges: Sequence[KeyRange], *, has_login: bool) -> list[_Write] | None:
        """Judge all keys. Return the writes if they fit into one txn. Raises UndoConflict."""
        self._result = UndoResult(is_restricted=self._is_restricted)
        first: list[_Write] = []
        async with aclosing(self._pages(ranges)) as pages:
            async for page in pages:
                first = first or page
                self._record(page)
                if has_login:
                    await self._check_permission(page)
        self._refuse_if_changed()
        self._total = self._result.undone
        return first if len(first) == self._total else None

    async def _check_permission(self, writes: Sequence[_Write]) -> None:
        """Raise PermissionDenied unless the user may write all these keys."""
        without_values = (Put(write.key) if write.before else Delete(write.key) for write in writes)
        try:
            await probe(self._client, without_values, timeout_s=self._timeout_s)
        except RequestRefused as error:
            if len(writes) == 1 or not is_too_large(error):
                raise
            await self._check_permission(writes[: len(writes) // 2])
            await self._check_permission(writes[len(writes) // 2 :])

    async def _write_all(self, ranges: Sequence[KeyRange], writes: list[_Write] | None) -> None:
        if writes is not None:
            self._result.restored, self._result.deleted = UndoKeys(), UndoKeys()
            await self._write(writes)
            return
        self._result = UndoResult(is_restricted=self._is_restricted)
        async with aclosing(self._pages(ranges)) as pages:
            async for page in pages:
                await self._write(page)
        self._refuse_if_changed()

    async def _pages(self, ranges: Sequence[KeyRange]) -> AsyncGenerator[list[_Write], None]:
        """Judge the keys, and yield the writes that they need, as many at a time as fit into a txn."""
        page: list[_Write] = []
        size_bytes = 0
        for keys in ranges:
            async with aclosing(changed_keys(self._past, keys, self._revision, self._on_compared)) as runs:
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
        if not keys:
            return []
        befores, nows = await self._read(keys, self._revision - 1), await self._read(keys, 0)
        has_ended = {
            lease: await self._client.lease_status(lease, timeout_s=self._timeout_s) is None
            for lease in {kv.lease for kv in befores.values() if kv.lease}
        }
        for key in keys:
            before, now = befores.get(key), nows.get(key)
            if _content(now) == _content(before):
                result.already_undone._add(key)
            elif (now.mod_revision if now else 0) != run[key]:
                result.changed._add(key)
            elif before and has_ended.get(before.lease):
                result.lease_ended._add(key)
            else:
                writes.append(_Write(key, before, run[key]))
        return writes

    async def _read(self, keys: Sequence[bytes], revision: int) -> dict[bytes, KeyValue]:
        wanted = set(keys)
        return {kv.key: kv async for kv in self._past.kvs(*span_of(keys), revision) if kv.key in wanted}

    async def _write(self, writes: Sequence[_Write]) -> None:
        """Write one page. Judge it again after a race, and split it if the server's limits are lower."""
        while writes:
            self._refuse_if_changed()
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
            writes = [each for write in writes for each in await self._judge({write.key: write.mod_revision})]
        self._refuse_if_changed()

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
            revision, ack, self._unmet = revision_in(error.message), error.ack, error
        else:
            if not done.succeeded:
                return False
            revision, ack, self._unmet = done.header.revision, done.ack, None
        self._record(writes)
        result = self._result
        result.txns, result.revision, result.ack = result.txns + 1, revision, ack
        self._progress("writing", result.undone, self._total)
        return True

    async def _has_succeeded(self, writes: Sequence[_Write], error: PolicyUnmet) -> bool:
        """Return whether the comparisons of a txn held, which `error` does not say. Raise it if the keys
        cannot be read at its revision."""
        if revision := revision_in(error.message):
            with suppress(ClientError):
                for write in writes:
                    left = await self._read([write.key], revision)
                    if _content(left.get(write.key)) != _content(write.before):
                        return False
                return True
        raise error

    def _record(self, writes: Sequence[_Write]) -> None:
        for write in writes:
            (self._result.restored if write.before else self._result.deleted)._add(write.key)

    def _refuse_if_changed(self) -> None:
        if self._result.changed.count and not self._skip_changed:
            raise UndoConflict(self._revision, self._result)


def _content(kv: KeyValue | None) -> tuple[bytes, int] | None:
    return (kv.value, kv.lease) if kv else None
