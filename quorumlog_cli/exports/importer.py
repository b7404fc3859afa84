"""Validates the entries of an import, and writes them to the store in as few txns as the server allows.

The txns are sent sequentially, in file order, so an interrupted import has written a prefix of the file. Puts
are idempotent, so importing the file again finishes the job.

The validation pass writes nothing. It asks the server whether it would accept the largest entry, and each key
if access control could reject some, and it decides how to handle each lease. An oversized value, a missing
permission or a missing lease therefore fails the import before the first write.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, Literal

from kvstore.client import (
    Client,
    PolicyUnmet,
    Put,
    Range,
    RangeResult,
    RequestRefused,
    Txn,
)
from kvstore.client.errors import is_too_large
from kvstore.client.permissions import probe
from kvstore.client.results import AckReport
from quorumlog_cli.exports.formats import Entry
from quorumlog_cli.exports.leases import ImportLeases
from quorumlog_cli.exports.spool import Spool

BATCH_KEYS_MAX: Final = 128
BATCH_BYTES_MAX: Final = 1024 * 1024
"""By default, etcd accepts 128 operations and 1.5 MiB per txn. Batches are halved for lower limits."""

_NO_LEASE_TEXT: Final = (
    "the cluster does not have the lease of this key, and the file has no TTL for it. Use the whole output "
    "of `quorumlog export`, or pass --skip-missing-leases to skip such keys, or --drop-leases to make all "
    "keys permanent"
)

type Change = Literal["create", "change"]
type OnProgress = Callable[[float], None]
type _Step = Callable[[list[Entry]], Awaitable[None]]


class Importer:
    """Checks entries, and then writes or previews them. Methods report their progress as a fraction, and
    raise ClientError. The counters stay accurate after an error."""

    def __init__(self, client: Client, spool: Spool, leases: ImportLeases, *, repair: bool) -> None:
        self._client = client
        self._spool = spool
        self._repair = repair
        self.leases = leases
        self.line = 0
        """The line of the first entry that is being written."""
        self.written = 0
        self.existing = 0
        """The number of written keys that already exist in the store. Only `preview` sets it."""
        self.skipped = 0
        """The number of keys skipped because their lease does not exist."""
        self.first_revision = self.last_revision = 0
        self.unmet_ack: AckReport | None = None
        """The acknowledgements of a write that did not meet the ack policy."""
        self.has_policy_error = False
        """Whether the server reported the unmet policy as an error."""

    async def check(self, on_progress: OnProgress) -> None:
        """Raise RequestRefused if an entry cannot be written."""
        if self._spool.largest is not None:
            await self._check_entry(self._spool.largest)
        may_reject_keys = self._repair or await self._may_require_login()
        await self._for_each_batch(self._check_batch if may_reject_keys else self._plan_leases, on_progress)

    async def write(self, on_progress: OnProgress) -> None:
        await self._for_each_batch(self._write_batch, on_progress)

    async def preview(self, on_change: Callable[[Change, bytes], None], on_progress: OnProgress) -> None:
        """Do a dry run: update the counters, and report each key that `write` would create or change."""
        await self._for_each_batch(lambda batch: self._preview_batch(batch, on_change), on_progress)

    async def _for_each_batch(self, step: _Step, on_progress: OnProgress) -> None:
        done = 0
        for batch in _batches(self._spool):
            await self._apply_or_split(step, batch)
            done += len(batch)
            on_progress(done / self._spool.count)

    async def _apply_or_split(self, step: _Step, batch: list[Entry]) -> None:
        """Apply `step` to `batch`, or to its halves if the server rejects it as too large."""
        self.line = batch[0].line
        try:
            await step(batch)
        except RequestRefused as error:
            if len(batch) == 1 or not is_too_large(error):
                raise
            await self._apply_or_split(step, batch[: len(batch) // 2])
            await self._apply_or_split(step, batch[len(batch) // 2 :])

    async def _may_require_login(self) -> bool:
        """Return False if authentication is known to be off."""
        try:
            return (await self._client.auth.status()).is_enabled
        except RequestRefused:  # the user lacks permission, or the server lacks support
            return True

    async def _plan_leases(self, batch: list[Entry]) -> None:
        if (rejected := await self.leases.plan(batch)) is not None:
            self.line = rejected.line
            raise RequestRefused(_NO_LEASE_TEXT, code="NOT_FOUND")

    async def _check_batch(self, batch: list[Entry]) -> None:
        await self._plan_leases(batch)
        kept = _deduplicate(self.leases.importable(batch))
        try:
            await probe(self._client, (Put(kv.key, lease=kv.lease) for kv in kept), repair=self._repair)
        except RequestRefused as error:
            if not is_too_large(error):
                for entry in kept:  # find the line of the rejected key
                    await self._check_entry(entry)
            raise

    async def _write_batch(self, batch: list[Entry]) -> None:
        await self.leases.grant_or_renew(batch)
        while kept := self.leases.importable(batch):
            try:
                await self._put(kept)
                break
            except RequestRefused as error:
                if is_too_large(error) or not await self.leases.skip_ended(kept):
                    raise
        self._update_counters(batch, kept)

    async def _preview_batch(self, batch: list[Entry], on_change: Callable[[Change, bytes], None]) -> None:
        kept = self.leases.importable(batch)
        result = await self._client.txn(Txn(success=tuple(Range(entry.key) for entry in kept)))
        stored = {kv.key: kv for read in result.responses if isinstance(read, RangeResult) for kv in read.kvs}
        for entry in _deduplicate(kept):
            if (kv := stored.get(entry.key)) is None:
                on_change("create", entry.key)
            elif (kv.value, kv.lease) != (entry.value, entry.lease):
                on_change("change", entry.key)
        self.existing += sum(entry.key in stored for entry in kept)
        self._update_counters(batch, kept)

    def _update_counters(self, batch: list[Entry], kept: list[Entry]) -> None:
        self.written += len(kept)
        self.skipped += len(batch) - len(kept)

    async def _check_entry(self, entry: Entry) -> None:
        """Raise RequestRefused if the server would reject `entry` for its size or a missing permission."""
        self.line = entry.line
        put = Put(entry.key, entry.value, entry.lease)
        excess_bytes = Txn(failure=(put,)).to_request().ByteSize() - put.to_request().ByteSize()
        shortened = Put(entry.key, entry.value[excess_bytes:], entry.lease)
        await probe(self._client, [shortened], repair=self._repair)

    async def _put(self, batch: list[Entry]) -> None:
        puts = tuple(Put(entry.key, entry.value, entry.lease) for entry in _deduplicate(batch))
        try:
            if len(puts) == 1:  # the largest value that the server accepts does not fit into a txn
                (put,) = puts
                put_result = await self._client.put(put.key, put.value, lease=put.lease, repair=self._repair)
                revision, ack = put_result.header.revision, put_result.ack
            else:
                result = await self._client.txn(Txn(success=puts), repair=self._repair)
                revision, ack = result.header.revision, result.ack
        except PolicyUnmet as error:  # committed anyway
            revision, ack, self.has_policy_error = error.revision, error.ack, True
        if ack is not None and ack.met != "yes":
            self.unmet_ack = ack
        self.first_revision, self.last_revision = self.first_revision or revision, revision


def _deduplicate(batch: list[Entry]) -> list[Entry]:
    """Keep only the last entry of each key, since a txn must not put a key twice."""
    return list({entry.key: entry for entry in batch}.values())


def _batches(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    batch: list[Entry] = []
    batch_bytes = 0
    for entry in entries:
        if batch and (len(batch) == BATCH_KEYS_MAX or batch_bytes + entry.size_bytes > BATCH_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(entry)
        batch_bytes += entry.size_bytes
    if batch:
        yield batch
