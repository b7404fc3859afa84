"""Writes without the GIL leave the same files as jobs, keep their order with jobs, and report errors."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from random import Random

import pytest

from raft.core.errors import InvariantViolation, StorageError
from raft.core.types import HardState
from raft.runtime import native_worker
from raft.runtime.worker import run_in
from raft.storage.disk import OsDisk
from raft.storage.log_store import STAGED_BYTES_MAX, LogOptions
from tests.support.ports import free_port
from tests.support.raft.logs import change, image, make_append, make_entries, open_log, voters, write

pytestmark = pytest.mark.skipif(not native_worker.IS_AVAILABLE, reason="it needs Linux and a compiler")

SECOND = make_append(make_entries(2, 1))


@pytest.fixture
async def worker():
    worker = native_worker.NativeWorker("test")
    yield worker
    await worker.stop()


@pytest.fixture
def log(tmp_path):
    options = LogOptions(segment_bytes=2 * STAGED_BYTES_MAX)
    with closing(open_log(OsDisk(), options, directory=str(tmp_path))) as log:
        write(log, make_append(make_entries(1, 1), HardState(1, 0, 1)))
        yield log


def begin(worker, log, *appends):
    """Return a future for the error of a native write, or None if the worker has declined."""
    ended = asyncio.get_running_loop().create_future()
    return ended if worker.try_write(log, appends, lambda _, error: ended.set_result(error)) else None


def random_appends(dice):
    index = term = 1
    while True:
        if index > 1 and dice.random() < 0.1:  # a new leader replaces the last entry
            index, term = index - 1, term + 1
        entries = make_entries(index, dice.randint(1, 3), term, dice.randint(8, 120))
        if dice.random() < 0.05:
            entries = [change(index, term, voters(1, 2, 3))]
        yield make_append(entries, HardState(term, 0, index - 1))
        index += len(entries)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", range(5))
async def test_both_paths_leave_the_same_files(worker, tmp_path, seed):
    dice, native_writes = Random(seed), 0
    appends = random_appends(dice)
    log, twin = (open_log(OsDisk(), directory=str(tmp_path / name)) for name in ("log", "twin"))

    def files(name):
        return {path.name: path.read_bytes() for path in (tmp_path / name).iterdir()}

    with closing(log), closing(twin):
        for _ in range(60):
            batch = [next(appends) for _ in range(dice.randint(1, 2))]
            write(twin, *batch)
            if ended := begin(worker, log, *batch):
                assert await ended is None
                native_writes += 1
            else:
                await run_in(worker, partial(log.write, batch))
            for append in batch:
                log.publish(append)
            assert files("log") == files("twin")
        assert image(log) == image(twin) and log.segments() == twin.segments()
    assert native_writes >= 10


@pytest.mark.parametrize(
    "append",
    [
        pytest.param(replace(SECOND, hard_state=HardState(1, 7, 1)), id="a vote"),
        pytest.param(replace(SECOND, ends_recovery=True), id="the end of a recovery"),
        pytest.param(make_append(make_entries(6, 1), snapshot=(5, 1)), id="a snapshot"),
        pytest.param(make_append([change(2, 1, voters(1))]), id="a configuration"),
        pytest.param(make_append(make_entries(2, 1, size=STAGED_BYTES_MAX)), id="a large batch"),
        pytest.param(make_append(), id="no entries"),
    ],
)
async def test_what_needs_a_job(worker, log, append):
    assert begin(worker, log, append) is None


async def test_a_job_waits_for_the_write_before_it(worker, log):
    before, has_run = log.last_batch, threading.Event()
    ended = begin(worker, log, SECOND)
    worker.submit(has_run.set, lambda *_: None)
    assert not has_run.wait(0.05)  # the write cannot be finished while this blocks the loop
    assert await run_in(worker, lambda: log.last_batch) == before + 1
    assert ended.result() is None and has_run.is_set()


async def test_no_write_overtakes_a_job(worker, log):
    worker.submit(lambda: None, lambda *_: None)
    assert begin(worker, log, SECOND) is None
    await run_in(worker, lambda: None)
    assert await begin(worker, log, SECOND) is None


async def test_the_high_water_mark_never_covers_a_staged_batch(log):
    before = log.last_batch
    log.stage([SECOND])
    log.record_high_water()
    assert log._high_water.mark.batch == before


@pytest.mark.parametrize(
    ("device", "reason"),
    [("/dev/full", "No space"), ("/dev/null", "Invalid argument")],
    ids=["write", "sync"],
)
async def test_an_error_of_the_disk_is_final(worker, log, device, reason):
    before, broken = log.last_batch, os.open(device, os.O_WRONLY)
    os.dup2(broken, log._files[log._generation].fileno())
    os.close(broken)
    error = await begin(worker, log, SECOND)
    assert isinstance(error, StorageError) and reason in str(error)
    assert await begin(worker, log, SECOND) is error
    assert log.last_batch == before


async def test_a_committed_entry_is_not_replaced(worker, log):
    assert isinstance(await begin(worker, log, make_append(make_entries(1, 1))), InvariantViolation)
    assert isinstance(await begin(worker, log, SECOND), StorageError)


async def test_stop_waits_for_the_write_and_ends_both_threads(log):
    worker = native_worker.NativeWorker("stopping")
    ended = begin(worker, log, SECOND)
    await asyncio.gather(worker.stop(), worker.stop())
    assert ended.result() is None
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("stopping")]
    assert begin(worker, log, make_append(make_entries(3, 1))) is None


def test_ordinary_threads_are_real():
    assert native_worker.has_real_threads()


GEVENT_PROGRAM = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, raft

async def main():
    members = raft.members_at(sys.argv[1])
    config = raft.NodeConfig(node_id=1, members=members, data_dir=sys.argv[2], log_segment_bytes=1 << 16)
    node = await raft.Node.start(config, raft.JsonMachine(lambda state, command: command, {}))
    assert await node.propose([1], timeout_s=30) == [1]
    await node.stop()

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_node_runs_where_threads_are_greenlets(tmp_path):
    if not find_spec("gevent"):
        pytest.skip("it needs gevent")
    command = [sys.executable, "-c", GEVENT_PROGRAM, f"127.0.0.1:{free_port()}", str(tmp_path / "data")]
    subprocess.run(command, check=True, timeout=50)
