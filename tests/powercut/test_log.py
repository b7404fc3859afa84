"""A power cut while the real threads write the Raft log. Every entry that was reported as durable remains.

The simulators cut the power of a disk in memory, which compiled code cannot write to.
"""

import asyncio
import os
import shutil
import sys
from contextlib import closing
from random import Random

import pytest

from raft.core.types import HardState
from raft.runtime import native_worker
from raft.runtime.log_writer import LogWriter
from raft.runtime.stats import NodeStats
from raft.runtime.worker import ThreadWorker
from raft.storage.disk import OsDisk
from raft.storage.log_store import LogOptions
from tests.powercut.crash import FileSystem, crash_states, materialise
from tests.powercut.disk import Disk
from tests.powercut.hunt import ROOT, RUN_TIMEOUT_S, scratch_directory
from tests.powercut.replay import MARKS_FD, Replay
from tests.powercut.strace import parse, run_traced
from tests.support.raft.logs import image, make_append, make_entries, open_log

OPTIONS = LogOptions(segment_bytes=32 * 1024, prepare_bytes=16 * 1024)
ENTRIES = tuple(make_entries(1, 30, size=3000))


async def write_log(directory):
    log, reports = open_log(OsDisk(), OPTIONS, directory=directory), asyncio.Queue()
    workers = native_worker.NativeWorker("log"), ThreadWorker("high-water")
    writer = LogWriter(
        log, *workers, NodeStats(), float, reports.put_nowait, lambda: None, reports.put_nowait
    )
    for entry in ENTRIES:
        append = make_append([entry], HardState(1, 0, entry.index - 1))
        writer.submit(append)
        if entry.index % 4 == 0:
            writer.record_high_water()
        assert await reports.get() == [append]
        os.write(MARKS_FD, b"%d\n" % entry.index)
    for worker in workers:
        await worker.stop()


@pytest.mark.slow
@pytest.mark.skipif(not native_worker.IS_AVAILABLE, reason="it needs Linux and a compiler")
def test_no_durable_entry_is_lost(tmp_path):
    data, trace = tmp_path / "data", tmp_path / "trace"
    data.mkdir()
    run_traced(
        [sys.executable, "-m", "tests.powercut.test_log", str(data)], trace, cwd=ROOT, timeout_s=RUN_TIMEOUT_S
    )
    disk, dice, durable = Disk(data), Random(1), 0
    with trace.open() as lines, scratch_directory() as scratch:
        for step in filter(None, map(Replay(disk).feed, parse(lines))):
            if step.kind == "mark":
                durable = int(step.what)
            for state in crash_states(disk, FileSystem.WEAK, dice, all_max=8, samples=4):
                # A file that was written in place cannot have become shorter.
                if any(
                    len(state.contents.get(each.number, each.data)) < len(each.durable) for each in disk.files
                ):
                    continue
                materialise(disk, state, f"{scratch}/log")
                with closing(open_log(OsDisk(), OPTIONS, directory=f"{scratch}/log")) as log:
                    assert log.last_index >= durable and not log.lost_batch, (step, state.story)
                    assert image(log).entries == ENTRIES[: log.last_index]
                shutil.rmtree(f"{scratch}/log")
    assert durable == len(ENTRIES) and not list(disk.differences())


if __name__ == "__main__":
    asyncio.run(write_log(sys.argv[1]))
