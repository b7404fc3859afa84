"""Runs a store's background work: writing the tombstones of deferred deletes, removing deleted keys and
compacted history (the *sweep*), and reclaiming their disk space.

Work begins when a command raises the compact revision or deletes a large range. The sweep is split into short
*slices*, which run on the event loop because they must not run concurrently with `apply`.
kvstore.storage.sweep_pace controls their frequency.

LevelDB frees the space of deleted records only when it happens to compact their tables. After a large removal
the sweeper requests that (`leveldb.compact_range`), in a thread and piece by piece. During such a manual
compaction LevelDB compacts nothing else, and if too many level-0 tables pile up meanwhile, it stalls writes.

Until it is compacted, a deleted record remains as a deletion marker, and long runs of markers slow down scans
(kvstore.storage.deletion_backlog). So once enough records of one type are removed, the sweeper has LevelDB
compact their range, and pauses if that compaction falls behind. Wide ranges with few markers are skipped.
Several such ranges may still add up to a long run, so they are compacted before the sweep scans the history
index (kvstore.mvcc.predecessors).

The sweeper also runs the garbage collector of the value files (kvstore.storage.collector), and the scrub
(kvstore.storage.scrub). Between flushes, it syncs the value files (`write_back`).
"""

import asyncio
import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from shutil import disk_usage
from time import perf_counter
from typing import Any, NamedTuple

from kvstore.errors import ApiError, applied_fault
from kvstore.mvcc.compaction import SweptSlice, swept_end
from kvstore.mvcc.keys import EVENT, INDEX, INDEX_END, LATEST, LATEST_END, pack_revision
from kvstore.mvcc.predecessors import history_share
from kvstore.mvcc.range_tombstones import RangeTombstone
from kvstore.storage.collector import Collector
from kvstore.storage.damage import Damage
from kvstore.storage.deletion_backlog import DeletionBacklog, RemovedRange, touch
from kvstore.storage.engine import Engine
from kvstore.storage.leveldb import compact_range, merge_bytes
from kvstore.storage.scrub import Scrub
from kvstore.storage.sweep_pace import TURN_SLICES_MAX, SweepPace
from kvstore.storage.usage import Usage

logger = logging.getLogger(__name__)

RECLAIM_BYTES_MIN = 2 * 1024 * 1024
RECLAIM_SHARE = 8
"""Reclaiming rewrites all tables, so it waits until the removed bytes reach 1/RECLAIM_SHARE of the state
(including value files), or the size of the tables if that is less."""
RECLAIM_SHARE_SHORT = 64
"""Replaces `RECLAIM_SHARE` and `RECLAIM_BYTES_MIN` once the garbage exceeds the remaining capacity."""
COPIES = 2
"""A removed version is on disk twice: in its event, and in the record that held it as the current version."""
EVENT_BYTES_PER_LATEST = 2
"""Maximum size ratio of a version's event to its latest record, which is shorter and compresses better."""

FLUSH_BYTES_MIN = 4096
"""Unflushed writes are uncompressed, so they are flushed early if they exceed both this size and the
remaining capacity."""

FORCED_FLUSH_INTERVAL_S = 5.0
"""LevelDB deletes tables that a closed iterator had pinned only after it writes another table. On a full disk
that may never happen, so a flush is forced at this interval."""
FORCED_FLUSH_FREE_BYTES = 16 * 1024 * 1024
"""With less free space no flush is forced: the store would fail if the new table did not fit."""

UNSYNCED_BYTES_MAX = 16 * 1024 * 1024
"""The sweeper flushes after writing this many bytes of key tombstones, which accumulate in the memtable."""

BACKLOG_SHARE = 8
"""A range with under 1/BACKLOG_SHARE of its data removed has no long marker run, and is not compacted."""

PIECE_BYTES = 16 * 1024 * 1024
"""Bytes rewritten by one compact_range call: a few tables, in a few tenths of a second."""
PIECE_FREE_SHARE = 8
SMALL_PIECE_BYTES = 1024 * 1024
"""A compaction writes its output before it deletes its input, and also rewrites adjacent tables. So a piece
is limited to 1/PIECE_FREE_SHARE of the free space, with this size as the lower bound."""

SPLIT_BYTES = 64
"""How many leading key bytes are used to bisect a range. Keys with a longer common prefix stay in one
piece."""


class _Range(NamedTuple):
    """A key range whose space is to be reclaimed."""

    start: bytes
    stop: bytes
    has_markers: bool = True
    """Whether to force a rewrite of tables that no other table overlaps (`deletion_backlog.touch`)."""


class Sweeper:
    """Schedules the background work for one database. The store that owns it calls `wake` when there is work,
    and `stop` before it closes LevelDB.

    The sweep is in one of three states. `wake` leaves the first, and `_run_turn` chooses the next one:

        idle        `_timer` is None, and nothing is left to sweep
        scheduled   `_timer` will run the next turn
        suspended   `_is_suspended`: there is no timer until the running *merge* ends

    * A merge is a flush, or a compaction of the backlog or the index. At most one runs, and `_is_merging` is
      true while it does. `_is_suspended` implies `_is_merging`, but slices may also run beside a merge.
    * A *reclaim* is independent of both. While `_is_reclaiming`, exactly one of its flush, its pieces or its
      pauses is in progress. Otherwise `_pieces` is empty, and `_reclaiming_bytes` is 0.
    * A removed byte counts in `_removed_bytes` or in `_reclaiming_bytes`, and never in both.
    * `_is_reclaim_requested` stays true until the sweep is done and no other reclaim runs.
    * No work starts before `_loop` is set, or after `_stopped` is. `_is_abandoned` implies `_stopped`.
    * After an error, the flags stay as they are, since the store has failed.
    * Threads only read these fields, except that a merge may set `_has_index_markers`.
    """

    def __init__(
        self,
        db: Engine,
        damage: Damage,
        *,
        state: Callable[[], tuple[bytes, int]],
        range_tombstones: Callable[[], Sequence[RangeTombstone]],
        is_done: Callable[[], bool],
        sweep_slice: Callable[[], SweptSlice],
        activity: Callable[[], int],
        sync: Callable[[], None],
        failed: Callable[[Exception], object],
    ) -> None:
        """`state` returns the sweep cursor and the compact revision. `is_done` returns whether the sweep has
        finished. `activity` returns a counter that changes while clients are being served. `sync` makes all
        writes durable, and may be called from any thread. `failed` is called with any error."""
        self._db = db
        self._state = state
        self._range_tombstones = range_tombstones
        self._is_done = is_done
        self._sweep_slice = sweep_slice
        self._sync = sync
        self._failed = failed
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="kvstore sweep")
        self._stopped = threading.Event()
        self._is_abandoned = False
        self._is_reclaiming = False
        self._is_reclaim_requested = False
        self._is_space_short = False
        self._room_bytes = math.inf
        self._flush_future: asyncio.Future[None] | None = None
        self._writeback: asyncio.Future[None] | None = None
        self._next_forced_flush_s = 0.0
        """When to next force a flush, so that LevelDB deletes obsolete tables."""
        self._removed_bytes = 0
        """Bytes removed since space was last reclaimed, minus what backlog compactions have freed."""
        self._reclaiming_bytes = 0
        """Value of `_removed_bytes` when the current reclaim began."""
        self._unsynced_bytes = 0
        self._pace = SweepPace(activity)
        self._backlog = DeletionBacklog(db)
        self._pieces: deque[_Range] = deque()
        """Key ranges awaiting compaction."""
        self._has_swept_deletes = False
        """Whether deletes were swept since space was last reclaimed."""
        self._has_index_markers = False
        """Whether an index range with many markers was left uncompacted since the last index scan."""
        self._is_index_merge_due = False
        self._is_merging = False
        self._is_suspended = False
        """Whether slices are waiting for the running compaction or flush."""
        self._collector = Collector(db, self._threads, damage, flush=sync, is_swept=is_done)
        self._collector_task: asyncio.Task[None] | None = None
        self.scrub = Scrub(db, self._threads, damage)
        self._scrub_task: asyncio.Task[None] | None = None

    def start(self, scrub_pause_s: float = 0.0) -> None:
        """Start on the running loop, and resume any work that an earlier run left unfinished.
        `scrub_pause_s` is the minimum pause between two scrubs; 0 disables scrubbing."""
        self._loop = asyncio.get_running_loop()
        if scrub_pause_s:
            self._scrub_task = self._loop.create_task(self.scrub.run(scrub_pause_s))
            self._scrub_task.add_done_callback(self._check_result)
        self._maybe_collect()
        self.wake()

    def stop(self) -> None:
        """Stop before LevelDB is closed. Waits for the piece that is being compacted."""
        self._cancel_work()
        self.join()
        self._resolve_waiters(lambda future: future.set_exception(_stopped()))

    def abandon(self) -> None:
        """Stop because a snapshot has replaced this database. Waiters must retry with the new sweeper. Call
        `join` afterwards, in a thread."""
        self._is_abandoned = True
        self._cancel_work()
        self._resolve_waiters(lambda future: future.set_result(None))

    def join(self) -> None:
        """Wait for the piece that is being compacted, after `abandon`. Then LevelDB may be closed."""
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _cancel_work(self) -> None:
        self._stopped.set()
        for task in (self._collector_task, self._scrub_task):
            if task is not None and not task.get_loop().is_closed():
                task.cancel()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resolve_waiters(self, release: Callable[[asyncio.Future[None]], None]) -> None:
        waiting, self._waiting = self._waiting, []
        for _, future in waiting:
            if not future.done() and not future.get_loop().is_closed():
                release(future)

    def wake(self) -> None:
        """Schedule a slice, unless work is in progress or there is nothing to do."""
        if self._loop is None or self._timer is not None or self._is_suspended or self._stopped.is_set():
            return
        if not self._is_done() or self._backlog.has_full:
            self._timer = self._loop.call_later(0, self._run_turn)

    async def wait(self, revision: int) -> bool:
        """Return True once the history compacted at `revision` is durably removed; False if a snapshot has
        replaced this database. Raises ApiError."""
        if self._loop is not None and not self._stopped.is_set():
            if self._state()[0] < swept_end(revision):
                future: asyncio.Future[None] = self._loop.create_future()
                self._waiting.append((revision, future))
                await future
            if not self._stopped.is_set() and await self._sync_in_thread(self._loop):
                return True
        if self._is_abandoned:
            return False
        raise _stopped()

    async def _sync_in_thread(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Sync in a thread. Return False if this sweeper has stopped meanwhile."""
        try:
            await loop.run_in_executor(self._threads, self._sync)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if not self._stopped.is_set() or (task is not None and task.cancelling()):
                raise
            return False  # the thread's work was cancelled, not this task
        except ApiError:
            if not self._is_abandoned:
                raise
        return not self._is_abandoned

    def usage(self) -> Usage:
        """Return how much space the state takes, and how much of that is garbage."""
        db, collector = self._db, self._collector
        table_bytes = db.table_bytes()
        size_bytes = table_bytes + db.unflushed_bytes + db.files.size_bytes
        removed_bytes = self._removed_bytes + self._reclaiming_bytes
        pending_bytes = db.unflushed_bytes + COPIES * removed_bytes + int(size_bytes * self._unswept_share())
        is_busy = self._is_reclaiming or self._is_collecting or not self._is_done()
        can_free_space = is_busy or collector.can_free_space or self._can_reclaim(table_bytes)
        return Usage(
            size_bytes,
            collector.garbage_bytes,
            pending_bytes,
            can_free_space,
            table_bytes,
            collector.unscanned_bytes,
            min(self._compacted_bytes(), pending_bytes),
            merge_bytes(db),
        )

    def _compacted_bytes(self) -> int:
        """Return the table space used by compacted history, beyond the one version of each key that is
        retained. That version is also the key's latest record, unless it has changed since."""
        _, compact_revision = self._state()
        history_bytes = self._approximate_size(EVENT, EVENT + swept_end(compact_revision))
        deleted_bytes = sum(
            self._approximate_size(tombstone.start, tombstone.stop)
            for tombstone in self._range_tombstones()
            if tombstone.revision <= compact_revision and not tombstone.lease_id
        )
        latest_bytes = self._approximate_size(LATEST, LATEST_END) - deleted_bytes
        return max(history_bytes - EVENT_BYTES_PER_LATEST * latest_bytes, 0)

    def _unswept_share(self) -> float:
        """Return the fraction of the history that is still to be swept. Roughly that much will be removed."""
        swept, compact_revision = self._state()
        if swept >= swept_end(compact_revision):
            return 0.0
        return history_share(self._db, swept, swept_end(compact_revision))

    def report_space(self, *, is_short: bool, room_bytes: float) -> None:
        """Report the state's remaining capacity, `room_bytes`, so that garbage is kept below it. While disk
        space `is_short`, the capacity counts as 0. Call this periodically."""
        became_short = is_short and not self._is_space_short
        self._is_space_short = is_short
        self._room_bytes = self._collector.room_bytes = 0 if is_short else max(room_bytes, 0)
        if became_short:
            self.collect_soon()
        if self._loop is None or self._stopped.is_set():
            return
        self._maybe_reclaim()
        threshold_bytes = max(self._room_bytes, self._db.table_bytes() / RECLAIM_SHARE_SHORT, FLUSH_BYTES_MIN)
        is_flush_due = self._db.unflushed_bytes > threshold_bytes
        now_s = self._loop.time()
        if is_flush_due or (is_short and now_s >= self._next_forced_flush_s):
            if self._flush_future is None or self._flush_future.done():
                self._next_forced_flush_s = now_s + FORCED_FLUSH_INTERVAL_S
                self._flush_future = self._loop.run_in_executor(self._threads, self._flush_obsolete_files)
                self._flush_future.add_done_callback(self._check_result)

    def sync_soon(self) -> None:
        if self._loop is not None and not self._stopped.is_set():
            self._loop.run_in_executor(self._threads, self._sync).add_done_callback(self._check_result)

    def write_back(self) -> None:
        """Start syncing the value files in the background, if enough was appended to them."""
        files = self._db.files
        if files.is_writeback_due and self._loop is not None and not self._stopped.is_set():
            if self._writeback is None or self._writeback.done():
                self._writeback = self._loop.run_in_executor(self._threads, files.sync)
                self._writeback.add_done_callback(self._check_result)

    def collect_soon(self) -> None:
        """Start a thorough collection of the value files in the background."""
        self._collector.request()
        self._maybe_collect()

    @property
    def _is_collecting(self) -> bool:
        return self._collector_task is not None and not self._collector_task.done()

    def _maybe_collect(self) -> None:
        if self._loop is None or self._stopped.is_set() or self._is_collecting:
            return
        if self._collector.is_due():
            self._collector_task = self._loop.create_task(self._collector.run())
            self._collector_task.add_done_callback(self._check_result)

    def request_reclaim(self) -> None:
        """Reclaim as much space as possible once the sweep is done."""
        if self._loop is not None and not self._stopped.is_set():
            self._is_reclaim_requested = True
            self._reclaim_if_requested()
        self.collect_soon()

    @property
    def is_reclaiming(self) -> bool:
        """Whether a reclaim of tables or value files is running or requested."""
        is_busy = self._is_reclaim_requested or self._is_reclaiming or self._is_collecting
        return is_busy and not self._stopped.is_set()

    def _reclaim_if_requested(self) -> None:
        if self._is_reclaim_requested and self._is_done() and not self._is_reclaiming:
            self._is_reclaim_requested = False
            self.reclaim_soon(is_thorough=True)

    def reclaim_soon(self, *, is_thorough: bool = False) -> None:
        """Start reclaiming the space of LevelDB's tables in the background. Unless `is_thorough`, skip tables
        that cannot contain garbage from a sweep since startup."""
        if self._loop is None or self._is_reclaiming or self._stopped.is_set():
            return
        self._is_reclaiming = True
        self._reclaiming_bytes, self._removed_bytes = self._removed_bytes, 0
        compacted_end = EVENT + pack_revision(max(self._state()[1], 0) + 1, 0)
        ranges = (
            _Range(EVENT, compacted_end if is_thorough else self._backlog.last_event + b"\x00"),
            _Range(INDEX, INDEX_END),
            _Range(LATEST, LATEST_END, has_markers=is_thorough or self._has_swept_deletes),
        )
        self._has_swept_deletes = False
        # Flush first: LevelDB's size estimates, from which the pieces are cut, leave out the memtable.
        synced = self._loop.run_in_executor(self._threads, self._sync)
        synced.add_done_callback(partial(self._begin_reclaiming, ranges))

    def _begin_reclaiming(self, ranges: Sequence[_Range], synced: asyncio.Future[None]) -> None:
        if not self._check_result(synced):
            return
        try:
            for start, stop, has_markers in ranges:
                self._pieces.extend(_Range(*piece, has_markers) for piece in self._split_range(start, stop))
        except OSError as error:
            self._failed(error)
            return
        self._reclaim_next()

    def _split_range(self, start: bytes, stop: bytes) -> list[tuple[bytes, bytes]]:
        """Split a range into pieces whose compaction fits on the disk. Raises OSError."""
        fitting_bytes = max(disk_usage(self._db.name).free // PIECE_FREE_SHARE, SMALL_PIECE_BYTES)
        return pieces(self._approximate_size, start, stop, min(PIECE_BYTES, fitting_bytes))

    def _reclaim_next(self) -> None:
        """Compact the next piece in a thread. If clients are active, then pause for as long as it took."""
        assert self._loop is not None
        if self._stopped.is_set() or not self._pieces:
            self._pieces.clear()
            self._is_reclaiming, self._reclaiming_bytes = False, 0
            self._reclaim_if_requested()
            return
        start, stop, has_markers = self._pieces.popleft()
        try:
            if has_markers:
                touch(self._db, start)
                touch(self._db, stop)
        except Exception as error:
            self._failed(error)
            return
        work = self._loop.run_in_executor(self._threads, self._reclaim, start, stop)
        work.add_done_callback(self._on_piece_reclaimed)

    def _on_piece_reclaimed(self, done: asyncio.Future[float]) -> None:
        if self._check_result(done):
            assert self._loop is not None
            is_idle = self._pace.idleness.is_idle(perf_counter())
            self._loop.call_later(0 if is_idle else done.result(), self._reclaim_next)

    def _check_result(self, done: asyncio.Future[Any]) -> bool:
        """Return True if background work succeeded and the sweeper is still running. Report any error."""
        if done.cancelled() or self._stopped.is_set():
            return False
        if (error := done.exception()) is not None:
            assert isinstance(error, Exception)
            self._failed(error)
            return False
        return True

    def slice_now(self) -> None:
        self._record_slice(self._sweep_slice())

    def _run_turn(self) -> None:
        self._timer = None
        if self._stopped.is_set():
            return
        began_s = perf_counter()
        try:
            self._run_slices(self._pace.begin_turn(began_s))
            if self._is_done():
                self._backlog.end_sweep()
            self._is_suspended = self._is_blocked()
            if not self._is_merging:
                self._begin_merge()
        except Exception as error:
            self._failed(error)
            return
        assert self._loop is not None
        if self._is_done():
            self._maybe_reclaim()
        elif not self._is_suspended:
            pause_s = self._pace.begin_pause(began_s, perf_counter(), is_space_short=self._is_space_short)
            self._timer = self._loop.call_later(pause_s, self._run_turn)

    def _run_slices(self, until_s: float) -> None:
        """Run one slice, and more until `until_s`."""
        for _ in range(TURN_SLICES_MAX):
            if self._is_done() or self._is_blocked():
                return
            self.slice_now()
            if perf_counter() >= until_s:
                return

    def _is_blocked(self) -> bool:
        """Return whether the next slice must wait for a LevelDB compaction or a flush."""
        if self._is_index_merge_due or self._unsynced_bytes >= UNSYNCED_BYTES_MAX:
            return True
        return self._backlog.has_full if self._is_space_short else self._backlog.has_overfull

    def _begin_merge(self) -> None:
        """Start a LevelDB compaction or a flush in a thread, if one is due."""
        work: Callable[[], int | None]
        if full := self._backlog.take_full():
            work = partial(self._compact_backlog, full)
        elif self._is_index_merge_due:
            self._is_index_merge_due = self._has_index_markers = False
            work = self._compact_index
        elif self._unsynced_bytes >= UNSYNCED_BYTES_MAX:
            self._unsynced_bytes = 0
            work = self._sync
        else:
            return
        assert self._loop is not None
        self._is_merging = True
        self._loop.run_in_executor(self._threads, work).add_done_callback(self._on_merge_done)

    def _record_slice(self, result: SweptSlice) -> None:
        self._unsynced_bytes += result.written_bytes
        self._is_index_merge_due |= result.begins_scan and self._has_index_markers
        self._has_swept_deletes |= result.has_deletes
        if result.garbage_bytes:
            self._collector.record_swept(result.garbage_bytes)
            self._maybe_collect()
        self._removed_bytes += sum(map(len, result.removed)) + result.value_bytes
        self._backlog.add(result.removed, result.value_bytes)
        for revision, future in self._waiting:
            if swept_end(revision) <= result.swept and not future.done():
                future.set_result(None)
        self._waiting = [waiter for waiter in self._waiting if not waiter[1].done()]

    def _maybe_reclaim(self) -> None:
        self._maybe_collect()
        self._reclaim_if_requested()
        table_bytes = self._db.table_bytes()
        is_urgent = COPIES * self._removed_bytes > self._room_bytes and self._can_reclaim(table_bytes)
        share_bytes = (table_bytes + self._db.files.size_bytes) // RECLAIM_SHARE
        threshold_bytes = max(RECLAIM_BYTES_MIN, min(share_bytes, table_bytes))
        is_finished = self._is_done() and not self._is_merging and not self._backlog.has_full
        if is_urgent or (self._removed_bytes >= threshold_bytes and is_finished):
            self.reclaim_soon()

    def _can_reclaim(self, table_bytes: int) -> bool:
        return self._removed_bytes > table_bytes // RECLAIM_SHARE_SHORT

    def _on_merge_done(self, done: asyncio.Future[int | None]) -> None:
        """Resume after a LevelDB compaction or a flush. The result of `done` is the number of bytes freed."""
        self._is_merging = self._is_suspended = False
        if not self._check_result(done):
            return
        self._removed_bytes = max(self._removed_bytes - (done.result() or 0), 0)
        if self._is_done():
            self._maybe_reclaim()
        self.wake()

    # -- in a thread ------------------------------------------------------------------------------------

    def _flush_obsolete_files(self) -> None:
        """Flush, so that LevelDB deletes its WAL, and the tables that are no longer pinned."""
        if disk_usage(self._db.name).free >= FORCED_FLUSH_FREE_BYTES:
            self._sync()

    def _compact_backlog(self, full: list[RemovedRange]) -> int:
        """Compact the removed ranges, and return how many bytes that freed."""
        freed_bytes = 0
        for removed in full:
            if self._stopped.is_set():
                break
            # Flushes wait for this compaction, so do not raise its size limit for an overfull range.
            bytes_max = BACKLOG_SHARE * removed.size_bytes / removed.fill + PIECE_BYTES // 8
            if self._approximate_size(removed.low, removed.high) <= bytes_max:
                compact_range(self._db, removed.low, removed.high + b"\x00")
                freed_bytes += removed.size_bytes
            elif removed.low.startswith(INDEX):
                self._has_index_markers = True
        if not freed_bytes and not self._stopped.is_set():
            self._flush_obsolete_files()  # flush anyway: writing markers gets slower as the memtable grows
        return freed_bytes

    def _compact_index(self) -> None:
        self._sync()  # the size estimates leave out the memtable
        for start, stop in self._split_range(INDEX, INDEX_END):
            if self._stopped.is_set():
                break
            compact_range(self._db, start, stop)

    def _reclaim(self, start: bytes, stop: bytes) -> float:
        """Compact one piece, and return how long that took, in seconds."""
        began = perf_counter()
        compact_range(self._db, start, stop)
        return perf_counter() - began

    def _approximate_size(self, start: bytes, stop: bytes) -> int:
        size: int = self._db.approximate_size(start, stop)
        return size


def _stopped() -> ApiError:
    return applied_fault(
        "the history is compacted. This member is stopping, and will remove it from disk after it restarts"
    )


def pieces(
    range_size: Callable[[bytes, bytes], int], start: bytes, stop: bytes, piece_bytes: int
) -> list[tuple[bytes, bytes]]:
    """Split [start, stop) into pieces of at most `piece_bytes`, as far as bisecting the keys allows.

    LevelDB estimates the sizes of ranges but offers no split points. So bisect the keys, treated as integers,
    until the pieces are small enough. Empty pieces are left out.
    """
    result: list[tuple[bytes, bytes]] = []
    open_ranges = [(start, stop)]
    while open_ranges:
        low, high = open_ranges.pop()
        size = range_size(low, high)
        if not size:
            continue
        middle = _midpoint(low, high) if size > piece_bytes else low
        if middle == low:
            result.append((low, high))
        else:
            open_ranges += (middle, high), (low, middle)
    return result


def _midpoint(low: bytes, high: bytes) -> bytes:
    numbers = [int.from_bytes(bound[:SPLIT_BYTES].ljust(SPLIT_BYTES, b"\x00")) for bound in (low, high)]
    middle = (sum(numbers) // 2).to_bytes(SPLIT_BYTES).rstrip(b"\x00")
    return middle if low < middle < high else low
