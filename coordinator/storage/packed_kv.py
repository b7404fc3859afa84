"""Transparently packs transactions as they finish (ADR 0049).

Packing compresses all the records of a transaction into one value. Callers still see the individual keys that
`coordinator.storage.keys` lists:

* The write of a final state also packs the transaction's records, and deletes their individual keys.
* Reads within one transaction unpack the records. Their revisions then indicate only the write order.
* Reading the state of a removed transaction returns its tombstone (`coordinator.storage.tombstones`).
* A write that requires a state key to be absent also requires that the id has no tombstone.

Wider ranges and the change feed show the records as they are stored.

The final write is conditional on the state that this node read, so the node has every earlier record. Records
are deleted by name, so a record that a concurrent write adds keeps its key and is read as usual.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Final, cast

from coordinator.errors import Unreadable
from coordinator.storage import encoding, keys, packing, records, tombstones
from coordinator.storage.checked_kv import CheckedKV
from coordinator.storage.kv import KV, Item, KVUnavailable, Write, combined, prefix_end

RECORDS_MAX: Final = 1_000
RECORDS_BYTES_MAX: Final = 1 << 20
"""Larger transactions are not packed: etcd would reject the write, and compression would stall the node."""
ACCEPTED_BYTES: Final = 32 << 10
"""Every store accepts a write of this size. If a larger write is rejected, it is retried without packing."""
PAGE_RECORDS: Final = 32
REMOVED: Final = -1
"""The revision of a tombstone that has no key of its own."""

_revision: Final = attrgetter("revision")


class PackedKV(CheckedKV):
    """A `KV` wrapper that packs finished transactions. Reads and writes also raise Unreadable."""

    def __init__(self, kv: KV, *, is_trimmable: bool = False) -> None:
        """With `is_trimmable`, records that `coordinator.execution.trimming` must preserve are not packed."""
        super().__init__(kv)
        self.packs = False
        """Whether to pack transactions when they finish. Packed transactions are always readable."""
        self._is_trimmable = is_trimmable
        self._tombstones = tombstones.Reader(cast(KV, super()))

    # --- reading --------------------------------------------------------------------------------------------

    async def get(self, key: str) -> Item | None:
        item = await super().get(key)
        if (item is not None and not packing.is_packed(item.value)) or not (gid := _group_gid(key)):
            return item
        if key == keys.state_key(gid):
            return await self._state(gid, item)
        return item or (await self._packed_records(gid)).get(key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        gid = _group_gid(start)
        if not gid or end > prefix_end(keys.group(gid)):
            return await super().range(start, end, limit=limit, backwards=backwards)
        stored = await super().range(start, end, limit=limit and limit + 1, backwards=backwards)
        found = await self._packed_records(gid) | {item.key: item for item in stored}
        found.pop(keys.packed_key(gid), None)
        key = keys.state_key(gid)
        if start <= key < end and (state := await self._state(gid, found.get(key) or await super().get(key))):
            found[key] = state
        wanted = sorted((key for key in found if start <= key < end), reverse=backwards)
        return [found[key] for key in wanted[: limit or None]]

    async def _state(self, gid: str, stored: Item | None) -> Item | None:
        """Return the state of a transaction, given what is stored under its key."""
        if stored is None:
            tombstone = await self._tombstones.tombstone(gid, await self._tombstones.bucket(gid))
            return Item(keys.state_key(gid), tombstone, REMOVED) if tombstone else None
        if packing.is_packed(stored.value):
            return stored._replace(value=packing.unpack(stored.value)[keys.STATE])
        return stored

    async def _packed_records(self, gid: str) -> dict[str, Item]:
        """Return the packed records of a transaction other than its state, by their keys."""
        state = await self._kv.get(keys.state_key(gid))  # unchecked, which is faster
        if state is None or encoding.seems_unfinished(state.value):
            return {}
        item = await super().get(state.key if packing.is_packed(state.value) else keys.packed_key(gid))
        if item is None or not packing.is_packed(item.value):
            return {}
        group = keys.group(gid)
        return {
            group + name: Item(group + name, value, order)
            for order, (name, value) in enumerate(packing.unpack(item.value).items(), 1)
            if name != keys.STATE
        }

    # --- writing --------------------------------------------------------------------------------------------

    async def write(self, write: Write) -> int | None:
        new_gids = []
        changed = write
        for key, revision in write.conditions.items():
            if not (key.endswith(keys.STATE_END) and _is_state(key)):
                continue
            if revision == 0:
                new_gids.append(keys.gid_of_state(key))
            elif revision == REMOVED:
                changed = write = replace(write, conditions={**write.conditions, key: 0})
        for key, value in write.puts.items():
            if key.endswith(keys.STATE_END) and _is_state(key) and not encoding.seems_unfinished(value):
                changed = await self._add_packing(changed, keys.gid_of_state(key))
        try:
            return await (self._write_if_unused(changed, new_gids) if new_gids else self._kv.write(changed))
        except KVUnavailable as error:
            if error.may_be_applied or changed is write or not await self._may_retry_unpacked(changed):
                raise
        return await self._write_if_unused(write, new_gids)

    async def _write_if_unused(self, write: Write, gids: Iterable[str]) -> int | None:
        """Apply a write, with the additional condition that these ids have no tombstones."""
        conditions, is_current = None, False
        while True:
            failed_conditions, conditions = conditions, await self._no_tombstone_conditions(gids)
            if conditions is None and not is_current:
                await self._kv.catch_up()  # the tombstone may have expired
                is_current = True
                continue
            if conditions is None or conditions == failed_conditions:  # retry only if a bucket has changed
                return None
            if revision := await self._kv.write(combined([write, Write(conditions)])):
                return revision

    async def _no_tombstone_conditions(self, gids: Iterable[str]) -> dict[str, int] | None:
        """Return conditions asserting that the ids have no tombstones; None if any of them has one."""
        conditions = {}
        for gid in gids:
            bucket = await self._tombstones.bucket(gid)
            if await self._tombstones.tombstone(gid, bucket):
                return None
            conditions[bucket.key] = bucket.revision
        return conditions

    async def _add_packing(self, write: Write, gid: str) -> Write:
        """Extend a write that puts a finished state so that it also packs the transaction, if possible."""
        key, group = keys.state_key(gid), keys.group(gid)
        state, previous = encoding.decode(write.puts[key]), await self._kv.get(key)
        if "calls" not in state:  # a tombstone
            return write
        if previous is not None and packing.is_packed(previous.value):  # a repair is rewriting a packed state
            unpacked = {item.key: item.value for item in (await self._packed_records(gid)).values()}
            return replace(write, puts=packing.packed(gid, {**unpacked, **write.puts}))
        if not (self.packs and encoding.is_over(state)):
            return write
        if (
            previous
            and not encoding.seems_unfinished(previous.value)
            and await self._kv.get(keys.packed_key(gid))
        ):
            return write  # already packed, under the separate key that etcd uses
        stored = None
        with suppress(Unreadable, encoding.UnknownVersion):  # stay unpacked, so that it can be repaired
            stored = await self._records(
                gid, write.record_keys or records.derive_record_keys(gid, state, previous)
            )
        if stored is None:
            return write
        to_pack = {item.key: item.value for item in stored if not _is_deleted(item.key, write)}
        to_pack |= {each: value for each, value in write.puts.items() if each.startswith(group)}
        if _is_too_large(to_pack):
            return write
        if self._is_trimmable:
            to_pack.pop(key)
            to_pack.pop(keys.result_key(gid, encoding.WORKFLOW), None)
            key = keys.packed_key(gid)
        puts = {each: value for each, value in write.puts.items() if each not in to_pack}
        puts[key] = packing.pack({each.removeprefix(group): value for each, value in to_pack.items()})
        return replace(
            write, puts=puts, deletes=[*write.deletes, *(i.key for i in stored if i.key in to_pack)]
        )

    async def _records(self, gid: str, named: Iterable[str] | None) -> list[Item] | None:
        """Return a transaction's stored records other than its state, in write order; None if they are too
        large. `named` are their keys, if those are known."""
        found: list[Item] = []
        if named is not None:
            for key in named:
                if item := await super().get(key):
                    found.append(item)
            return sorted(found, key=_revision)
        start, end = keys.group(gid), keys.state_key(gid)
        while True:
            page = await super().range(start, end, limit=PAGE_RECORDS)
            found += page
            if len(page) < PAGE_RECORDS:
                return sorted(found, key=_revision)
            if _is_too_large({item.key: item.value for item in found}):
                return None
            start = page[-1].key + "\0"

    async def _may_retry_unpacked(self, refused: Write) -> bool:
        """Return whether packing may have made a rejected write too large, so it can be retried unpacked."""
        if sum(map(len, (*refused.puts.values(), *refused.deletes))) <= ACCEPTED_BYTES:
            return False
        previous = [await self._kv.get(key) for key in refused.puts if _is_state(key)]
        return not any(item and packing.is_packed(item.value) for item in previous)


def _group_gid(key: str) -> str | None:
    return keys.gid_in(key) if key.startswith(keys.GROUP) else None


def _is_state(key: str) -> bool:
    return key.startswith(keys.GROUP) and key[key.find("/", len(keys.GROUP)) :] == keys.STATE_END


def _is_deleted(key: str, write: Write) -> bool:
    return key in write.deletes or any(start <= key < end for start, end in write.deleted_ranges)


def _is_too_large(values: Mapping[str, bytes]) -> bool:
    return len(values) > RECORDS_MAX or sum(map(len, (*values, *values.values()))) > RECORDS_BYTES_MAX
