"""The recorded program: a store that applies the workload and reports its progress on standard output.

    begun I      a state at I may be found from now on: a group that ends there is being applied, or a
                 snapshot of that index is about to become the state
    flushed I    no state below I may be found from now on: flush() has returned I, or a clean stop was at I
    switched I   the same, because the snapshot of I is now the state
    opening      an existing state is about to be opened
    marking      the state is about to be marked as corrupt
    lost         the state is marked, and must never be found again

    python -m tests.powercut.child PATH SEED RUN [PLANT]      RUN: the fields of runs.Run as JSON

In most runs LevelDB's memtable is small, so every few commands it moves to disk and tables are merged.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Sequence

from kvstore.mvcc import predecessors
from kvstore.slices import run_sliced
from kvstore.snapshots import checkpoint, source
from kvstore.snapshots import sink as sink_module
from kvstore.storage import collector, deletion_backlog, engine, leveldb, sweeper, value_files
from kvstore.store import Store, open_or_rebuild
from raft import SnapshotSink
from tests.powercut import planted_bugs
from tests.powercut.replay import MARKS_FD
from tests.powercut.runs import Run
from tests.powercut.workload import Workload
from tests.support.kvstore.helpers import until

MEMTABLE_BYTES = 64 * 1024
"""The smallest size that LevelDB accepts."""


APPLIED_MEANWHILE = 10
"""The number of commands that are applied while another member's state arrives."""

SWEEPING_S = 0.01
"""The pause between two groups, for the background deletion. It would fall far behind a store that only
applies commands."""


def mark(text: str) -> None:
    os.write(MARKS_FD, text.encode() + b"\n")


def slow_sync(files: value_files.ValueFiles, sync: Callable[..., None] = value_files.ValueFiles.sync) -> None:
    """Sync like a real disk: commands arrive meanwhile, and are not covered."""
    sync(files)
    time.sleep(3 * SWEEPING_S)


def shrink(run: Run) -> None:
    """Reduce all size limits, so that everything that depends on them happens often."""
    if run.has_small_memtable:
        leveldb.MEMTABLE_BYTES_MAX = sink_module.MEMTABLE_BYTES_MAX = MEMTABLE_BYTES
    else:
        value_files.ValueFiles.sync = slow_sync
    deletion_backlog.BACKLOG_RECORDS_MAX = deletion_backlog.HISTORY_BACKLOG_RECORDS_MAX = 300
    source.SNAPSHOT_CHUNK_BYTES = checkpoint.SNAPSHOT_CHUNK_BYTES = 16 * 1024
    sweeper.RECLAIM_BYTES_MIN = 32 * 1024
    predecessors.SCAN_SHARE_MIN = 0
    value_files.FILE_BYTES = 24 * 1024
    collector.GARBAGE_BYTES_MIN = 0
    collector.PIECE_BYTES_MIN = 8 * 1024
    engine.PAUSE_S_MAX = SWEEPING_S


async def until_idle(store: Store) -> None:
    """Let sweeper and collector finish. A run is too short for them to remove a value file otherwise."""
    work = store._sweeper
    await until(lambda: store._next_work() is None and (work._is_collecting or not work._collector.is_due()))
    if work._collector_task is not None:
        await work._collector_task


class Child:
    def __init__(self, path: str, workload: Workload, run: Run) -> None:
        self._workload = workload
        self._run = run
        if os.path.exists(path):
            mark("opening")
        self._store = open_or_rebuild(path)
        self._flushing: asyncio.Future[None] | None = None

    async def live(self) -> None:
        run = self._run
        if run.requests_flushes:
            self._store.start()
        if not run.has_room:
            self._store.report_space(is_short=False, room_bytes=0)
        if run.receive_at:
            await self._apply(run.receive_from)
            await self._receive()
        await self._apply(run.until)
        await self._flushed()
        if run.end == "die":
            os._exit(0)
        self._store.close()
        mark(f"flushed {self._store.applied_index}")
        if run.end == "corrupt":
            mark("marking")
            leveldb.mark_corrupt(self._store._database.slot, "for the sake of it")
            mark("lost")

    async def _apply(self, until: int) -> None:
        """Apply commands like raft's runtime: in groups, in slices, and with a flush in another thread at
        the same time."""
        for group in self._workload.groups_after(self._store.applied_index, until):
            end = group[-1].index
            mark(f"begun {end}")
            await run_sliced(self._store.apply_sliced(group, end))
            if not self._run.has_small_memtable:
                self._store.finish_write()  # as a read would, so that values arrive during each flush
            if self._run.requests_flushes and end in self._workload.flush_after:
                await self._flushed()
                if not self._run.has_small_memtable:
                    await until_idle(self._store)
                self._store.finish_write()
                self._flushing = asyncio.get_running_loop().run_in_executor(None, self._flush)
            await asyncio.sleep(SWEEPING_S)

    def _flush(self) -> None:
        mark(f"flushed {self._store.flush()}")

    async def _flushed(self) -> None:
        if self._flushing is not None:
            await self._flushing
            self._flushing = None

    async def _receive(self) -> None:
        """Replace this state with another member's, like raft's runtime. A thread builds it while
        commands are applied. During the switch, nothing is applied or flushed."""
        other = open_or_rebuild(self._run.other)
        index = self._run.receive_at
        other.apply(self._workload.commands[other.applied_index : index], index)  # so its WAL is not empty
        source = other.open_checkpoint() if self._run.receives_files else other.open_snapshot()
        chunks = [chunk.data for chunk in source.chunks(None) if chunk.data]
        building = asyncio.get_running_loop().run_in_executor(None, self._build, chunks)
        await self._apply(self._run.receive_from + APPLIED_MEANWHILE)
        sink = await building
        await self._flushed()
        reading = self._store.open_snapshot()
        mark(f"begun {source.index}")
        sink.commit()
        mark(f"switched {source.index}")
        self._store.restore(sink, source.index)
        await self._apply(source.index + 1)
        reading.close()  # now the old state may be deleted while the new one applies commands
        source.close()
        other.close()

    def _build(self, chunks: Sequence[bytes]) -> SnapshotSink:
        given_up = self._store.begin_restore()
        for chunk in chunks[:-1]:
            given_up.write(chunk)
        sink = self._store.begin_restore()
        for chunk in chunks:
            sink.write(chunk)
        sink.finish()
        return sink


def main() -> None:
    path, seed, fields, *plant = sys.argv[1:]
    run = Run(**json.loads(fields))
    shrink(run)
    if plant:
        # The first database of a process writes its manifest once more, which also syncs its names. That
        # would hide a bug that affects all others.
        leveldb._is_priority_lowered = True
        planted_bugs.CHILD.get(plant[0], lambda: None)()

    async def live() -> None:
        await Child(path, Workload(int(seed)), run).live()

    asyncio.run(live())


if __name__ == "__main__":
    main()
