"""Writes checked entries to the store, in as few txns as the server accepts.

The txns are sent one after the other, in the order of the file. So whatever ends an import, the store has the
entries up to some line, and importing the file again finishes the job: the puts are idempotent. The largest
entry is shown to the server first, so that a value above its limit stops the import before it begins.

A key keeps its lease. If the cluster does not have that lease, the key is skipped: written without it, a lock
or the address of a dead service would stay forever.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from kvstore.client import (
    Client,
    PolicyUnmet,
    Put,
    Range,
    RangeResult,
    RequestRefused,
    Txn,
)
from kvstore.client.acks import revision_in
from kvstore.client.errors import is_too_large
from kvstore.client.probe import probe
from kvstore.client.results import AckReport
from quorumlog_cli.exports.formats import Entry
from quorumlog_cli.exports.spool import Spool

BATCH_KEYS_MAX: Final = 128
BATCH_BYTES_MAX: Final = 1024 * 1024
"""By default, etcd accepts 128 operations and 1.5 MiB in a txn. A server that accepts less gets halves."""

_LEASES_MAX: Final = 4096
"""How many leases are remembered as existing or not. Every key may have its own."""


class Importer:
    """Writes entries, or only counts them in a dry run. Its counts stay true if a method raises."""

    def __init__(self, client: Client, *, is_dry_run: bool, repair: bool) -> None:
        self._client = client
        self._is_dry_run = is_dry_run
        self._repair = repair
        self._leases: dict[int, bool] = {}
        self.line = 0
        """The line of the first entry that is being written."""
        self.written = 0
        self.existing = 0
        """How many of the written keys the store already has. Only a dry run finds that out."""
        self.without_lease = 0
        """How many keys were skipped because their lease does not exist."""
        self.first_revision = self.last_revision = 0
        self.unmet: AckReport | None = None
        """The acknowledgements of a write that did not meet the ack policy."""
        self.has_failed_policy = False
        """Whether the server has reported that as an error."""

    async def write(self, spool: Spool, on_progress: Callable[[float], None]) -> None:
        """Write all entries, and report the fraction that is done. Raises ClientError."""
        if spool.largest is not None:
            await self._check(spool.largest)
        for batch in _batches(spool):
            await self._write_batch(batch)
            on_progress((self.written + self.without_lease) / spool.count)

    async def _write_batch(self, batch: list[Entry]) -> None:
        self.line = batch[0].line
        kept = await self._with_live_leases(batch)
        try:
            if kept:
                await (self._count_existing(kept) if self._is_dry_run else self._put(kept))
        except RequestRefused as error:
            if len(batch) > 1 and is_too_large(error):
                await self._write_batch(batch[: len(batch) // 2])
                await self._write_batch(batch[len(batch) // 2 :])
                return
            self._leases.clear()
            if len(await self._with_live_leases(kept)) < len(kept):  # a lease has just ended
                await self._write_batch(batch)
                return
            for entry in kept:  # to name the line of the key that is refused
                await self._check(entry)
            self.line = batch[0].line
            raise
        self.written += len(kept)
        self.without_lease += len(batch) - len(kept)

    async def _check(self, entry: Entry) -> None:
        """Raise RequestRefused if the server would refuse `entry`, for its size or for a permission."""
        self.line = entry.line
        put = Put(entry.key, entry.value)
        excess_bytes = Txn(failure=(put,)).to_request().ByteSize() - put.to_request().ByteSize()
        await probe(self._client, [Put(entry.key, entry.value[excess_bytes:])], repair=self._repair)

    async def _put(self, batch: list[Entry]) -> None:
        # A txn must not put a key twice. The later entry wins, as it does in separate txns.
        puts = tuple({entry.key: Put(entry.key, entry.value, entry.lease) for entry in batch}.values())
        try:
            if len(puts) == 1:  # the largest value that the server accepts does not fit into a txn
                (put,) = puts
                alone = await self._client.put(put.key, put.value, lease=put.lease, repair=self._repair)
                revision, ack = alone.header.revision, alone.ack
            else:
                result = await self._client.txn(Txn(success=puts), repair=self._repair)
                revision, ack = result.header.revision, result.ack
        except PolicyUnmet as error:  # committed all the same
            revision, ack, self.has_failed_policy = revision_in(error.message), error.ack, True
        if ack is not None and ack.met != "yes":
            self.unmet = ack
        self.first_revision, self.last_revision = self.first_revision or revision, revision

    async def _count_existing(self, batch: list[Entry]) -> None:
        await probe(self._client, map(Put, {entry.key for entry in batch}), repair=self._repair)
        reads = tuple(Range(entry.key, count_only=True) for entry in batch)
        found = await self._client.txn(Txn(success=reads))
        self.existing += sum(read.count for read in found.responses if isinstance(read, RangeResult))

    async def _with_live_leases(self, batch: list[Entry]) -> list[Entry]:
        return [entry for entry in batch if not entry.lease or await self._has_lease(entry.lease)]

    async def _has_lease(self, lease: int) -> bool:
        if lease not in self._leases:
            if len(self._leases) >= _LEASES_MAX:
                self._leases.clear()
            self._leases[lease] = await self._client.lease_status(lease) is not None
        return self._leases[lease]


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
