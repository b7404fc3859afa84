"""A worker whose results a test can hold back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raft.runtime.worker import Done, Job, ThreadWorker


class HeldWorker(ThreadWorker):
    """Holds back the results of its jobs until it is let go, like a disk that is slow to sync."""

    held = False
    held_from: Callable[[], bool] | None = None
    """Asked before each job: from the first on for which it is true, all are kept back."""

    def submit(self, job: Job, done: Done) -> None:
        if self.held_from is not None and self.held_from():
            self.held, self.held_from = True, None

        def report(result: Any, error: BaseException | None) -> None:
            if self.held:
                asyncio.get_running_loop().call_later(0.005, report, result, error)
            else:
                done(result, error)

        super().submit(job, report)


class HeldWorkers(list[HeldWorker]):
    """The workers of a node that was started with `make_worker=workers.make`."""

    def make(self, name: str) -> HeldWorker:
        self.append(HeldWorker(name))
        return self[-1]
