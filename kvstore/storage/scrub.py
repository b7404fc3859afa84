"""The scrub slowly reads the whole state to find corruption that no request has hit (ADR 0045).

A pass scans all of LevelDB with checksums, and verifies every value that an event points to in a value file.
That covers the current versions too, which share their events' values. Each slice runs in a thread on the
latest state, so a pass pins nothing and never blocks the event loop on the disk. Progress is not persisted.
"""

import asyncio
import logging
import time
from concurrent.futures import Executor
from contextlib import suppress
from typing import NamedTuple

from kvstore.mvcc.keys import EVENT, INDEX, LATEST, META
from kvstore.mvcc.stubs import file_bytes
from kvstore.slices import RECORD_COST_BYTES, SLICE_BYTES
from kvstore.storage import plyvel
from kvstore.storage.collector import events_end
from kvstore.storage.damage import Damage, ValueDamaged, is_damaged
from kvstore.storage.engine import Engine
from kvstore.storage.errors import reason_of

logger = logging.getLogger(__name__)

BYTES_PER_S = 2 * 1024 * 1024
"""The rate of a pass: sixteen slices a second, or a gigabyte in nine minutes."""

FIRST_PAUSE_S_MAX = 30.0
"""Maximum delay of the first pass after startup, so that frequently restarted members are scrubbed too."""

PAUSE_RATIO_MIN = 9
"""Minimum ratio of a pause to the preceding pass, so that a large state is not read continuously."""


class Slice(NamedTuple):
    next_record: bytes
    """The record at which the next slice begins."""
    read_bytes: int
    damaged: list[ValueDamaged]


class Scrub:
    """Schedules the passes over one state. Use it on the loop's thread."""

    def __init__(self, engine: Engine, threads: Executor, damage: Damage) -> None:
        self._engine = engine
        self._threads = threads
        self._damage = damage
        self._is_requested = asyncio.Event()

    def request(self) -> None:
        """End the current pause, or skip the next one."""
        self._is_requested.set()

    async def run(self, pause_s_min: float) -> None:
        pause_s = min(pause_s_min, FIRST_PAUSE_S_MAX)
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_requested.wait(), pause_s)
            self._is_requested.clear()
            start_s = time.monotonic()
            await self.scrub()
            pause_s = max(pause_s_min, PAUSE_RATIO_MIN * (time.monotonic() - start_s))

    async def scrub(self) -> None:
        for family in (EVENT, LATEST, INDEX, META):
            try:
                await self._scrub_family(family)
            except plyvel.CorruptionError as error:
                self._damage.add_table(error)
            except plyvel.IOError as error:  # e.g. out of file descriptors, which must not stop the member
                logger.warning("the scrub is incomplete: %s", reason_of(error))
                return
        self._damage.scrubbed_unix_s = time.time()

    async def _scrub_family(self, family: bytes) -> None:
        loop, engine = asyncio.get_running_loop(), self._engine
        start, stop = family, events_end(engine) if family == EVENT else bytes([family[0] + 1])
        while start < stop:
            result = await loop.run_in_executor(self._threads, scrub_slice, engine, start, stop)
            for error in result.damaged:
                # The collector may have moved the value since the slice read its stub.
                if error.value not in self._damage.values and is_damaged(engine, error.value):
                    self._damage.add(error)
            start = result.next_record
            await asyncio.sleep(result.read_bytes / BYTES_PER_S)


def scrub_slice(engine: Engine, start: bytes, stop: bytes) -> Slice:
    """Verify the first few records in [start, stop). Any thread may call this. Raises plyvel.Error."""
    read_bytes, stubs = 0, []
    with engine.raw.raw_iterator(verify_checksums=True, fill_cache=False) as cursor:
        cursor.seek(start)
        while (start := cursor.key() if cursor.valid() else stop) < stop and read_bytes < SLICE_BYTES:
            raw = cursor.value()
            read_bytes += len(start) + len(raw) + RECORD_COST_BYTES
            if start.startswith(EVENT) and (size_bytes := file_bytes(start, raw)):
                read_bytes += size_bytes
                stubs.append((start, raw))
            cursor.next()
    return Slice(start, read_bytes, engine.files.find_damaged(stubs) if stubs else [])
