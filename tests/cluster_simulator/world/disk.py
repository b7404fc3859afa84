"""The disk of a simulated machine: real files, with a simulated speed and free space."""

from __future__ import annotations

import time
from collections import deque

from kvstore.storage.backpressure import LEVEL0_TABLES_USUAL
from raft.runtime.worker import run_in
from tests.cluster_simulator.world.loop import PROCESS

JOB_S = 0.001
FREE_BYTES = 1 << 40
POLL_S = 0.05
"""How soon a slow job notices that the disk has recovered."""


class Disk:
    def __init__(self, path):
        self.path, self.job_s, self.free_bytes = path, JOB_S, FREE_BYTES
        self.boots = 0
        self.databases = []

    def wait_for_compactions(self):
        """Wait in real time for LevelDB's own thread, so that its speed has no effect on the run."""
        self.databases = [each for each in self.databases if not each.closed]
        for database in self.databases:
            for _ in range(10_000):  # a damaged table stops compactions for good
                if int(database.get_property(b"leveldb.num-files-at-level0")) < LEVEL0_TABLES_USUAL:
                    break
                time.sleep(0.001)

    def holds(self, data):
        """Return whether any file contains `data`, which must be random, so that it was not compressed."""
        newest_log_first = sorted(self.path.glob("*/log/*"), reverse=True)
        return any(
            _contains(path, data) for paths in (newest_log_first, self.path.rglob("*")) for path in paths
        )


def _contains(path, data):
    try:
        return data in path.read_bytes()
    except (IsADirectoryError, FileNotFoundError):  # LevelDB's thread deletes the tables that it has merged
        return False


class DiskWorker:
    """Runs a node's disk jobs without a thread. Each takes effect at the end of the disk's `job_s`."""

    def __init__(self, name):
        self._process, self._jobs = PROCESS.get(), deque()

    def submit(self, job, done):
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._wait(self._process.loop.now_s)

    async def stop(self):
        await run_in(self, lambda: None)

    def _wait(self, began_s):
        process = self._process
        left_s = began_s + process.disk.job_s - process.loop.now_s
        if left_s > 0:
            process.loop.call_later(min(left_s, POLL_S), self._wait, began_s, context=process.context)
            return
        job, done = self._jobs.popleft()
        try:
            process.call_soon(done, job(), None)
        except Exception as error:
            process.call_soon(done, None, error)
        process.disk.wait_for_compactions()
        if self._jobs:
            self._wait(process.loop.now_s)
