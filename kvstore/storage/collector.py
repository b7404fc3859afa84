"""Garbage-collects the value files, which hold large values outside LevelDB (see kvstore.mvcc.stubs).

1. Measure: seal the active file, and scan the stubs (LevelDB's pointers) to sum the live bytes of each file.
2. Move: copy the live values of sparse or small files to a new file, and rewrite their stubs.
3. Retire: mark the old files as no longer referenced by any current record.
4. Flush: make the new stubs durable, so that no durable record points to the old files either.
5. Remove: delete each old file once the readers that began before its retirement have finished.

Files without live values are removed first, since that needs no extra space. The others are rewritten in
rounds, sparsest first. If a file is too large to copy at once, each round moves the values after some offset,
called the *cut*, and truncates the file there.

Normally, only files that are at least half garbage are rewritten. If the garbage exceeds `room_bytes`, the
space left below the quota and the disk's limit, denser files are rewritten too, until it is half that size.

Scans run in slices on the loop, between batches, and each slice reads the current state. They miss no live
value, because a write never creates a new pointer into a sealed file. Progress is not persisted: a collection
runs at every startup, and finds any garbage that a crash has left behind.

A damaged value is reported and is not moved. Its file is kept until the value is repaired or removed.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Executor
from shutil import disk_usage
from time import monotonic
from typing import NamedTuple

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

GARBAGE_BYTES_MIN = 4 * 1024 * 1024
GARBAGE_SHARE = 1 / 8
"""A collection scans all records, so it waits until this share of the files has become garbage."""
GARBAGE_SHARE_SHORT = 1 / 64
"""Replaces `GARBAGE_SHARE` and `GARBAGE_BYTES_MIN` once the garbage exceeds `room_bytes`."""
SWEEP_WAIT_S_MAX = 5.0
"""Maximum wait for the sweeper, which frequent compactions may keep busy indefinitely."""

LIVE_SHARE_MAX = 1 / 2
"""A file is rewritten when at most this share of it is live, so no more is written than is freed."""
LIVE_SHARE_MAX_THOROUGH = 15 / 16
"""Replaces `LIVE_SHARE_MAX` for `Defragment`, and while the garbage exceeds `room_bytes`."""

SMALL_FILE_BYTES = 2 * 1024 * 1024
SMALL_FILES_MAX = 8
"""Each startup and each collection may leave a small file. Above this count, they are merged."""

ROUND_BYTES_MAX = 256 * 1024 * 1024
ROUND_STATE_SHARE = 1 / 16
ROUND_FREE_SHARE = 1 / 8
"""Moved values exist twice until their round ends, which must not exhaust the quota or the disk's reserve. So
a round stops adding files at this size, this fraction of all files, or this fraction of the free space."""
PIECE_BYTES_MIN = 1024 * 1024
PIECE_STATE_SHARE = 1 / 32
"""The minimum amount moved from a large file per round, in bytes and as a fraction of all files, provided
that it fits on the disk. Smaller pieces would be wasteful, since each round scans all records."""
UNSYNCED_BYTES_MAX = 16 * 1024 * 1024
"""Sync after moving this many bytes, to avoid outrunning the disk that is shared with the Raft log."""

REPLAY_FREE_BYTES = 256 * 1024 * 1024
"""With less free space than this, startup cannot wait for a collection, since the log replay may not fit."""

LOOP_SHARE = 0.3
"""Share of the loop's time. Moving a value costs a small fraction of the request that wrote it."""
PINNED_POLL_S = 0.5
"""How often to check whether the readers of retired files have finished."""


class LiveValues(NamedTuple):
    """The result of a scan, by file."""

    total_bytes: Counter[int]
    """0 only if no record points to the file."""
    largest_bytes: Counter[int]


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
        """`flush` is called in one of `threads`. `is_swept` returns whether the sweeper has finished removing
        compacted history. Until it has, values that are about to be removed may still look live."""
        self._engine = engine
        self._files = engine.files
        self._threads = threads
        self._damage = damage
        self._flush = flush
        self._is_swept = is_swept
        self.room_bytes = math.inf
        """Remaining capacity for the state."""
        self.garbage_bytes = 0
        """Estimated dead bytes in the files. Sweeper reports increase it, and each scan corrects it."""
        self.unscanned_bytes = self._files.size_bytes
        """Size of the files left by an earlier process, until the first scan has measured their garbage."""
        self._swept_bytes = 0
        """The size of the values that were swept since the last collection began."""
        self._floor_bytes = 0
        """The garbage that the last collection could not have freed, even if it had been thorough."""
        self._is_requested = engine.has_value_files
        self._is_thorough = False
        self._waiting_since_s: float | None = None
        self._ran_before_sweep_end = False
        """Whether the last collection began before the sweeper had finished, and so must be repeated."""
        self._is_interrupted = False
        """Whether the last collection was interrupted, and resumes once `_removable` is empty."""
        self._removable: set[int] = set()
        """Retired or shortened files whose old contents are needed only by open readers."""

    def request(self) -> None:
        self._is_requested = self._is_thorough = self._engine.has_value_files

    def record_swept(self, size_bytes: int) -> None:
        self._swept_bytes += size_bytes
        self.garbage_bytes += size_bytes

    @property
    def can_free_space(self) -> bool:
        """Whether a collection would be worthwhile on a full disk."""
        return self.garbage_bytes - self._floor_bytes > self._files.size_bytes * GARBAGE_SHARE_SHORT

    async def run(self) -> None:
        """Run until no garbage is worth collecting and all retired files are removed. Raises plyvel.Error,
        OSError, or any exception from `flush`."""
        while (is_due := self.is_due()) or self._removable:
            if is_due:
                await self.collect()
            else:
                await asyncio.sleep(PINNED_POLL_S)
                await self._remove_unpinned()

    def is_due(self) -> bool:
        """Return whether a collection is due. Call this periodically, since one also becomes due as time
        passes."""
        is_pinned = self._is_interrupted and bool(self._removable)
        if self.garbage_bytes - self._floor_bytes > self.room_bytes and self.can_free_space and not is_pinned:
            return True
        threshold_bytes = max(self._files.size_bytes * GARBAGE_SHARE, GARBAGE_BYTES_MIN)
        may_resume = self._is_interrupted and not is_pinned
        if not (self._is_requested or may_resume or self._swept_bytes > threshold_bytes):
            return self._ran_before_sweep_end and self._is_swept()
        if self._waiting_since_s is None:
            self._waiting_since_s = monotonic()
        return self._is_swept() or monotonic() - self._waiting_since_s >= SWEEP_WAIT_S_MAX

    async def collect(self) -> None:
        self._ran_before_sweep_end = not self._is_swept()
        is_thorough = self._is_thorough and (self._is_requested or not self._ran_before_sweep_end)
        self._is_thorough &= self._ran_before_sweep_end  # keep the flag for the repeat run
        self._is_requested = self._is_interrupted = False
        self._waiting_since_s = None
        sizes, live = await self._measure()
        await self._retire({number: 0 for number in sizes if not live.total_bytes[number]})
        sizes = {number: size for number, size in sizes.items() if live.total_bytes[number]}
        chosen = files_to_rewrite(sizes, live.total_bytes, 0 if is_thorough else self.room_bytes / 2)
        skipped = set(files_to_rewrite(sizes, live.total_bytes, 0)).difference(chosen)
        while cuts := self._next_round(chosen, live):
            if self._removable:  # while a reader pins the old copies, moving more would only take space
                self._is_interrupted = True
                self._is_thorough |= is_thorough
                return
            planned = set(cuts)
            moving = move_values(self._engine, cuts, self._damage, self._record_moved)
            while not await run_in_background(self._run_until_sync_due(moving), LOOP_SHARE):
                await self._in_thread(self._files.sync)
            await self._retire(cuts)
            chosen = [number for number in chosen if number not in planned or cuts.get(number)]
        skipped_bytes = sum(sizes[number] - live.total_bytes[number] for number in skipped)
        self._floor_bytes = max(self.garbage_bytes - self._swept_bytes - skipped_bytes, 0)

    async def _measure(self) -> tuple[dict[int, int], LiveValues]:
        """Seal the active file. Return the sizes of the sealed files, and the live values."""
        self._swept_bytes = 0
        self._files.seal()
        sizes = dict(self._files.sizes)
        live = await run_in_background(live_values(self._engine, self._damage), LOOP_SHARE)
        dead_bytes = sum(max(size - live.total_bytes[number], 0) for number, size in sizes.items())
        # The scan may or may not have seen what was swept meanwhile.
        self.garbage_bytes = min(max(self.garbage_bytes, dead_bytes), dead_bytes + self._swept_bytes)
        self.unscanned_bytes = 0
        return sizes, live

    def _next_round(self, chosen: list[int], live: LiveValues) -> dict[int, int]:
        """Plan a round. Take as many of the `chosen` files as there is space to rewrite, and map each to the
        offset after which its values are moved."""
        free_bytes, state_bytes = disk_usage(self._engine.name).free, self._files.size_bytes
        piece_bytes = max(self.room_bytes / 2, state_bytes * PIECE_STATE_SHARE, PIECE_BYTES_MIN)
        piece_bytes = int(min(piece_bytes, free_bytes / 4))
        bytes_max = min(ROUND_BYTES_MAX, state_bytes * ROUND_STATE_SHARE, free_bytes * ROUND_FREE_SHARE)
        cuts: dict[int, int] = {}
        moved_bytes = 0
        for number in chosen:
            size_bytes = self._files.sizes[number]
            cut, cost_bytes = 0, min(live.total_bytes[number], size_bytes)
            if cost_bytes > piece_bytes:
                cut = size_bytes - piece_bytes
                # one value may span the cut
                cost_bytes = min(cost_bytes, piece_bytes + live.largest_bytes[number])
            if moved_bytes < min(bytes_max, piece_bytes) and moved_bytes + cost_bytes <= free_bytes / 2:
                cuts[number] = cut
                moved_bytes += cost_bytes
        return cuts

    def _record_moved(self, size_bytes: int) -> None:
        self.garbage_bytes += size_bytes  # the old copies

    def _run_until_sync_due(self, moving: Sliced[None]) -> Sliced[bool]:
        """Continue `moving`, and return whether it has finished."""
        for _ in moving:
            if self._files.unsynced_bytes >= UNSYNCED_BYTES_MAX:
                return False
            yield
        return True

    async def _retire(self, cuts: Mapping[int, int]) -> None:
        if cuts:
            freed_bytes = sum(self._files.sizes[number] - cut for number, cut in cuts.items())
            self.garbage_bytes = max(self.garbage_bytes - freed_bytes, 0)
            self._files.retire(cuts)
            await self._in_thread(self._flush)
            self._removable.update(cuts)
        await self._remove_unpinned()

    async def _remove_unpinned(self) -> None:
        if numbers := self._files.unpinned(self._removable):
            await self._in_thread(lambda: self._files.remove(numbers))
            self._removable -= numbers

    async def _in_thread(self, work: Callable[[], None]) -> None:
        await asyncio.get_running_loop().run_in_executor(self._threads, work)


def make_room_for_replay(engine: Engine, should_stop: Callable[[], bool]) -> None:
    """On a nearly full disk, free the values that a crash has left unflushed. The replay writes them again,
    so each failed startup would otherwise leave less space for the next.

    All writes must be flushed. Raises plyvel.Error, OSError, StateWorkStopped.
    """
    if not engine.has_value_files or disk_usage(engine.name).free >= REPLAY_FREE_BYTES:
        return
    ends: dict[int, int] = {}
    for family in FAMILIES:
        for chunk in _scan_stubs(engine, family, {}):
            if should_stop():
                raise StateWorkStopped(engine.name)
            for _, stub in chunk:
                number, offset, length, _ = pointer_of(stub)
                ends[number] = max(ends.get(number, 0), offset + length)
    engine.files.trim(ends)


def files_to_rewrite(
    sizes: Mapping[int, int], live: Mapping[int, int], garbage_bytes_max: float
) -> list[int]:
    """Choose the files to rewrite, sparsest first: all sparse files, small files if there are too many, and
    then denser files until at most `garbage_bytes_max` of garbage remains."""
    small = {number for number, size in sizes.items() if size < SMALL_FILE_BYTES}
    garbage_bytes = sum(size - live[number] for number, size in sizes.items())
    chosen = []
    for number in sorted(sizes, key=lambda number: live[number] / max(sizes[number], 1)):
        share = LIVE_SHARE_MAX_THOROUGH if garbage_bytes > garbage_bytes_max else LIVE_SHARE_MAX
        if live[number] <= share * sizes[number] or (number in small and len(small) > SMALL_FILES_MAX):
            chosen.append(number)
            garbage_bytes -= sizes[number] - live[number]
    return chosen


def live_values(engine: Engine, damage: Damage) -> Sliced[LiveValues]:
    """Scan the stubs. The values of a missing or truncated file go to `damage`. Raises plyvel.Error."""
    live: Counter[int] = Counter()
    largest: Counter[int] = Counter()
    for family in FAMILIES:
        family_bytes: Counter[int] = Counter()
        for chunk in _scan_stubs(engine, family, {}):
            for record, stub in chunk:
                number, offset, length, _ = pointer_of(stub)
                if offset + length > engine.files.sizes.get(number, 0):
                    damage.add(engine.files.damaged(record, stub, "is missing or truncated"))
                family_bytes[number] += length
                if length > largest[number]:
                    largest[number] = length
            yield
        # Take the maximum: a `c` record shares its event's value, unless it is waiting to be removed.
        live |= family_bytes
    return LiveValues(live, largest)


def move_values(
    engine: Engine, cuts: dict[int, int], damage: Damage, on_moved: Callable[[int], None]
) -> Sliced[None]:
    """Move all live values that end past the `cuts` out of their sealed files. A file with a corrupt value
    cannot be cut, and is removed from `cuts`. `on_moved` receives the size of the copies. Raises
    plyvel.Error."""
    for family in FAMILIES:
        for chunk in _scan_stubs(engine, family, cuts):
            records = [record for record, stub in chunk if _ends_past_cut(stub, cuts)]
            while records:
                before_bytes = engine.files.appended_bytes
                if _rewrite(engine, records, cuts, damage):
                    on_moved(engine.files.appended_bytes - before_bytes)
                    break
                yield
            yield


def _ends_past_cut(stub: bytes, cuts: Mapping[int, int]) -> bool:
    number, offset, length, _ = pointer_of(stub)
    return number in cuts and offset + length > cuts[number]


def _rewrite(engine: Engine, records: list[bytes], cuts: dict[int, int], damage: Damage) -> bool:
    """Move the values of those `records` that still point past the `cuts`, and update the `c` records that
    share them. Return False if a flush blocks the write."""
    large: dict[bytes, bytes] = {}
    for record in records:
        stub = engine.raw.get(record, b"", verify_checksums=True)
        if stub < STUB_MIN or not _ends_past_cut(stub, cuts):
            continue
        try:
            full = large[record] = engine.resolve_stub(record, stub)
        except ValueDamaged as error:
            damage.add(error)
            del cuts[pointer_of(stub)[0]]
            continue
        if record.startswith(EVENT):
            latest = LATEST + key_of_event(stub)
            other = engine.raw.get(latest, b"", verify_checksums=True)
            if other >= STUB_MIN and other.endswith(stub[-POINTER_BYTES:]):
                large[latest] = full[header_offset(record, full) :]
    return engine.write(engine.raw.write_batch(), large, may_inline=False)


def events_end(engine: Engine) -> bytes:
    """Return an upper bound on the events written so far, so that a scan ends despite concurrent writes."""
    position = engine.get(META_POSITION)
    if position is None:
        return EVENT_END
    _, _, revision, _ = POSITION.unpack(position)
    return EVENT + pack_revision(revision + 1, 0)


def _scan_stubs(
    engine: Engine, family: bytes, cuts: Mapping[int, int]
) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the stubs under the prefix `family` in slices, whose size includes the values past `cuts`."""
    start, stop = family, LATEST_END if family == LATEST else events_end(engine)
    while start < stop:
        chunk, work_bytes = [], 0
        # Raw iterators report a corrupt block at each step. Skipped stubs would make live values look like
        # garbage.
        with engine.raw.raw_iterator(verify_checksums=True, fill_cache=False) as cursor:
            cursor.seek(start)
            while (start := cursor.key() if cursor.valid() else stop) < stop and work_bytes < SLICE_BYTES:
                value = cursor.value()
                work_bytes += len(start) + len(value) + RECORD_COST_BYTES
                if value >= STUB_MIN:
                    chunk.append((start, value))
                    if cuts and _ends_past_cut(value, cuts):
                        work_bytes += pointer_of(value)[2]
                cursor.next()
        yield chunk
