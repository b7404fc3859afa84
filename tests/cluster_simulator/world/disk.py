"""The disk of a simulated machine: real files, with a simulated speed, free space and page cache."""

import os
import random
import time
from collections import defaultdict, deque

from kvstore.storage.backpressure import LEVEL0_COMPACTION_TRIGGER
from raft.runtime.worker import run_in
from tests.cluster_simulator.world.loop import PROCESS

JOB_S = 0.001
FREE_BYTES = 1 << 40
POLL_S = 0.05
"""How soon a slow job notices that the disk has recovered."""


class Disk:
    def __init__(self, path):
        self.path, self.free_bytes = path, FREE_BYTES
        self.job_s = self.healthy_job_s = JOB_S
        self.boots = 0
        self.databases = []
        self._unsynced = defaultdict(list)
        """By inode, how to undo each write since the last sync: its offset, and the former bytes and size."""

    def note_write(self, descriptor, offset, size):
        before = os.fstat(descriptor)
        former = os.pread(descriptor, size, offset) if offset < before.st_size else b""
        self._unsynced[before.st_ino].append((offset, former, before.st_size))

    def note_sync(self, descriptor):
        self._unsynced.pop(os.fstat(descriptor).st_ino, None)

    def lose_power(self):
        """Undo the last of each file's unsynced writes, or all of them. Return how many were lost."""
        self.boots, lost = self.boots + 1, 0
        for path in sorted(self.path.rglob("*")):
            if writes := self._unsynced.get(path.stat().st_ino):
                with path.open("r+b") as file:
                    for offset, former, size in reversed(writes[random.choice((0, len(writes) // 2)) :]):
                        file.truncate(min(file.seek(0, os.SEEK_END), size))
                        file.seek(offset)
                        file.write(former)
                        lost += 1
        self._unsynced.clear()
        return lost

    def wait_for_compactions(self):
        """Wait in real time for LevelDB's own thread, so that its speed has no effect on the run."""
        self.databases = [each for each in self.databases if not each.closed]
        for database in self.databases:
            for _ in range(10_000):  # a damaged table stops compactions for good
                if int(database.get_property(b"leveldb.num-files-at-level0")) < LEVEL0_COMPACTION_TRIGGER:
                    break
                time.sleep(0.001)

    def call_after_job(self, process, callback, began_s):
        """Call `callback` once a job that began at `began_s` has taken `job_s`, which may change."""
        left_s = began_s + self.job_s - process.loop.now_s
        if left_s > 0:
            again = self.call_after_job, process, callback, began_s
            process.loop.call_later(min(left_s, POLL_S), *again, context=process.context)
        else:
            callback()

    @property
    def is_slow(self):
        return self.job_s > self.healthy_job_s


class DiskWorker:
    """Runs a node's disk jobs without a thread. Each takes effect at the end of the disk's `job_s`."""

    def __init__(self):
        self._process, self._jobs = PROCESS.get(), deque()

    def submit(self, job, done):
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._begin()

    async def stop(self):
        await run_in(self, lambda: None)

    def _begin(self):
        self._process.disk.call_after_job(self._process, self._finish, self._process.loop.now_s)

    def _finish(self):
        process = self._process
        job, done = self._jobs.popleft()
        try:
            process.call_soon(done, job(), None)
        except Exception as error:
            process.call_soon(done, None, error)
        process.disk.wait_for_compactions()
        if self._jobs:
            self._begin()
