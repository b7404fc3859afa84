"""The garbage collector of the value files: it frees the space of values that a sweep has removed.

    measure   seal the active file, and scan the stubs for the live bytes of each file
    move      append the live values of sparse or small files again, and rewrite their stubs
    retire    these files: no current record points to them
    flush     so that no durable record does either
    remove    each of them, once the readers that began before its retirement have finished

Files without live values go first, since that takes no space. The others follow in rounds, sparsest first.

Scans run in slices on the loop, between batches, and each slice reads the current state. They miss nothing,
because no write makes another record point into a sealed file. Nothing about a collection is stored: each
start runs one, which finds whatever a crash has left.

A damaged value is reported, and stays where it is. So does its file, until the value is repaired or removed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Executor
from shutil import disk_usage

from kvstore.mvcc.keys import (
    EVENT,
    EVENT_END,
    LATEST,
    LATEST_END,
    META_POSITION,
    POSITION,
    key_of_event,
    pack_revision,
)
from kvstore.mvcc.stubs import FAMILIES, POINTER_BYTES, STUB_MIN, header_offset, pointer_of
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES, Sliced, run_in_background
from kvstore.storage.damage import Damage, ValueDamaged
from kvstore.storage.engine import Engine
from kvstore.storage.errors import StateWorkStopped
from kvstore.storage.value_files import damaged

GARBAGE_BYTES_MIN = 4 * 1024 * 1024
GARBAGE_SHARE = 1 / 8
"""A collection scans all records, so it waits until this share of the files has become garbage."""
GARBAGE_SHARE_SHORT = 1 / 64
"""The same while space is short. `GARBAGE_BYTES_MIN` does not apply then."""
GARBAGE_BYTES_MAX = 1024 * 1024 * 1024
"""With this much, a collection no longer waits for the sweeper, which steady compactions may keep busy."""

LIVE_SHARE_MAX = 1 / 2
"""A file is rewritten when at most this share of it is live, so no more is written than is freed."""
LIVE_SHARE_MAX_THOROUGH = 15 / 16
"""The same for `Defragment`, and while space is short."""

SMALL_FILE_BYTES = 2 * 1024 * 1024
SMALL_FILES_MAX = 8
"""Each start and each collection may leave a small file. More than this many are merged."""

ROUND_BYTES_MAX = 256 * 1024 * 1024
ROUND_STATE_SHARE = 1 / 16
ROUND_FREE_SHARE = 1 / 8
"""Moved values exist twice until their round ends, which must not use up the quota or the disk's reserve. So
a round takes no further file beyond this size, this share of all files, or this share of the free space."""
UNSYNCED_BYTES_MAX = 16 * 1024 * 1024
"""Moving waits for a sync after this much, so it never outruns the disk that it shares with the Raft log."""

REPLAY_FREE_BYTES = 256 * 1024 * 1024
"""With less free space, a start cannot wait for a collection: the replay of the log may not fit."""

LOOP_SHARE = 0.3
"""Share of the loop's time. Moving a value takes a small fraction of what its request has taken."""
PINNED_POLL_S = 0.5
"""How often to check whether the readers of retired files have finished."""


class Collector:
    """Schedules the collections of one state. Use it on the loop's thread."""

    def __init__(
        self,
        engine: Engine,
        threads: Executor,
        damage: Damage,
        *,
        flush: Callable[[], None],
        is_swept: Callable[[], bool],
    ) -> None:
        """`flush` is called in one of `threads`. `is_swept`: whether the sweeper has nothing left to do.
        Until then, values may look live that are about to be removed."""
        self._engine = engine
        self._files = engine.files
        self._threads = threads
        self._damage = damage
        self._flush = flush
        self._is_swept = is_swept
        self.garbage_bytes = 0
        """The size of the values that were swept since the last collection began."""
        self.is_space_short = False
        self._is_requested = engine.has_value_files
        self._is_thorough = False
        self._is_interrupted = False
        """Whether the last collection has left work for when `_removable` is empty."""
        self._removable: set[int] = set()
        """Retired files that only readers may still need."""

    def request(self) -> None:
        """Make a thorough collection due."""
        self._is_requested = self._is_thorough = self._engine.has_value_files

    async def run(self) -> None:
        """Collect until nothing is due or left to remove. Raises plyvel.Error, OSError, and what `flush`
        raises."""
        while (is_due := self.is_due()) or self._removable:
            if is_due:
                await self.collect()
            else:
                await asyncio.sleep(PINNED_POLL_S)
                await self._remove_unpinned()

    def is_due(self) -> bool:
        size_bytes = self._files.size_bytes
        if self.is_space_short:
            enough_bytes = size_bytes * GARBAGE_SHARE_SHORT
        else:
            enough_bytes = max(size_bytes * GARBAGE_SHARE, GARBAGE_BYTES_MIN)
        may_resume = self._is_interrupted and not self._removable
        is_wanted = self._is_requested or may_resume or self.garbage_bytes > enough_bytes
        return is_wanted and (self.garbage_bytes > GARBAGE_BYTES_MAX or self._is_swept())

    async def collect(self) -> None:
        """Run one collection."""
        is_thorough, self._is_interrupted = self._is_thorough, False
        share = LIVE_SHARE_MAX_THOROUGH if is_thorough or self.is_space_short else LIVE_SHARE_MAX
        self._is_requested, self._is_thorough = not self._is_swept(), False
        self.garbage_bytes = 0
        self._files.seal()
        sizes = dict(self._files.sizes)
        live = await run_in_background(live_bytes(self._engine, self._damage), LOOP_SHARE)
        await self._retire([number for number in sizes if not live[number]])
        chosen = worth_rewriting(
            {number: size for number, size in sizes.items() if live[number]}, live, share
        )
        while numbers := self._next_round(chosen, live):
            if self._removable:  # while a reader pins the old copies, moving more would only take space
                self._is_interrupted = True
                self._is_thorough |= is_thorough
                return
            emptied = set(numbers)
            moving = move_values(self._engine, emptied, self._damage)
            while not await run_in_background(self._until_sync_is_due(moving), LOOP_SHARE):
                await self._in_thread(self._files.sync)
            await self._retire(emptied)
            chosen = [number for number in chosen if number not in numbers]

    def _next_round(self, chosen: list[int], live: Mapping[int, int]) -> set[int]:
        """Return the first of the `chosen` files, as many as there is room to rewrite."""
        free_bytes = disk_usage(self._engine.name).free
        bytes_max = min(
            ROUND_BYTES_MAX, self._files.size_bytes * ROUND_STATE_SHARE, free_bytes * ROUND_FREE_SHARE
        )
        numbers, moved_bytes = set(), 0
        for number in chosen:
            if moved_bytes < bytes_max and moved_bytes + live[number] <= free_bytes / 2:
                numbers.add(number)
                moved_bytes += live[number]
        return numbers

    def _until_sync_is_due(self, moving: Sliced[None]) -> Sliced[bool]:
        """Continue `moving`, and return whether it has finished."""
        for _ in moving:
            if self._files.unsynced_bytes >= UNSYNCED_BYTES_MAX:
                return False
            yield
        return True

    async def _retire(self, numbers: Collection[int]) -> None:
        if numbers:
            self._files.retire(numbers)
            await self._in_thread(self._flush)
            self._removable.update(numbers)
        await self._remove_unpinned()

    async def _remove_unpinned(self) -> None:
        if numbers := self._files.unpinned(self._removable):
            await self._in_thread(lambda: self._files.remove(numbers))
            self._removable -= numbers

    async def _in_thread(self, work: Callable[[], None]) -> None:
        await asyncio.get_running_loop().run_in_executor(self._threads, work)


def make_room_for_replay(engine: Engine, should_stop: Callable[[], bool]) -> None:
    """On a nearly full disk, free the values that a crash has left unflushed. The replay writes them again,
    so each failed start would otherwise leave less space for the next.

    No write may be unflushed. Raises plyvel.Error, OSError, StateWorkStopped.
    """
    if not engine.has_value_files or disk_usage(engine.name).free >= REPLAY_FREE_BYTES:
        return
    ends: dict[int, int] = {}
    for family in FAMILIES:
        for some in _stubs(engine, family):
            if should_stop():
                raise StateWorkStopped(engine.name)
            for _, stub in some:
                number, offset, length, _ = pointer_of(stub)
                ends[number] = max(ends.get(number, 0), offset + length)
    engine.files.trim(ends)


def worth_rewriting(sizes: Mapping[int, int], live: Mapping[int, int], live_share_max: float) -> list[int]:
    """Return the files that are sparse, or small and too many. The sparsest comes first."""
    chosen = {number for number, size in sizes.items() if live[number] <= live_share_max * size}
    small = {number for number, size in sizes.items() if size < SMALL_FILE_BYTES}
    if len(small) > SMALL_FILES_MAX:
        chosen |= small
    return sorted(chosen, key=lambda number: live[number] / sizes[number])


def live_bytes(engine: Engine, damage: Damage) -> Sliced[Counter[int]]:
    """Return how many bytes of each file are live. That is 0 only if no record points to it. The values of a
    missing or truncated file go to `damage`. Raises plyvel.Error."""
    live: Counter[int] = Counter()
    for family in FAMILIES:
        found: Counter[int] = Counter()
        for some in _stubs(engine, family):
            for record, stub in some:
                number, offset, length, _ = pointer_of(stub)
                if offset + length > engine.files.sizes.get(number, 0):
                    damage.add(damaged(record, stub, "is missing or truncated"))
                found[number] += length
            yield
        live |= found  # the maximum: a `c` record shares its event's value, unless it awaits its removal
    return live


def move_values(engine: Engine, numbers: set[int], damage: Damage) -> Sliced[None]:
    """Move all live values out of some sealed files. A file with a damaged value cannot be emptied, and is
    removed from `numbers`. Raises plyvel.Error."""
    for family in FAMILIES:
        for some in _stubs(engine, family, moved=numbers):
            records = [record for record, stub in some if pointer_of(stub)[0] in numbers]
            while records and not _rewrite(engine, records, numbers, damage):
                yield
            yield


def _rewrite(engine: Engine, records: list[bytes], numbers: set[int], damage: Damage) -> bool:
    """Move the values of those `records` that still point into the files `numbers`, and update the `c`
    records that share them. Return False if a flush is in the way."""
    large: dict[bytes, bytes] = {}
    for record in records:
        stub = engine.raw.get(record, b"", verify_checksums=True)
        if stub < STUB_MIN or pointer_of(stub)[0] not in numbers:
            continue
        try:
            whole = large[record] = engine.whole(record, stub)
        except ValueDamaged as error:
            damage.add(error)
            numbers.remove(pointer_of(stub)[0])
            continue
        if record.startswith(EVENT):
            latest = LATEST + key_of_event(stub)
            other = engine.raw.get(latest, b"", verify_checksums=True)
            if other >= STUB_MIN and other.endswith(stub[-POINTER_BYTES:]):
                large[latest] = whole[header_offset(record, whole) :]
    return engine.write(engine.raw.write_batch(), large, may_inline=False)


def events_end(engine: Engine) -> bytes:
    """Return a bound above all puts so far, so that a scan does not chase the writers."""
    position = engine.get(META_POSITION)
    if position is None:
        return EVENT_END
    _, _, revision, _ = POSITION.unpack(position)
    return EVENT + pack_revision(revision + 1, 0)


def _stubs(engine: Engine, family: bytes, moved: Collection[int] = ()) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the stubs of a family, a slice at a time. Values in the files `moved` count towards a slice."""
    start, stop = family, LATEST_END if family == LATEST else events_end(engine)
    while start < stop:
        found, worked = [], 0
        # Raw iterators report a damaged block at each step. Stubs that were skipped would pass for garbage.
        with engine.raw.raw_iterator(verify_checksums=True, fill_cache=False) as cursor:
            cursor.seek(start)
            while (start := cursor.key() if cursor.valid() else stop) < stop and worked < SLICE_BYTES:
                value = cursor.value()
                worked += len(start) + len(value) + RECORD_COST_BYTES
                if value >= STUB_MIN:
                    found.append((start, value))
                    number, _, length, _ = pointer_of(value)
                    worked += length if number in moved else 0
                cursor.next()
        yield found
