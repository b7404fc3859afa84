"""A worker whose results a test can hold back."""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from raft import Node, NodeId
from raft.runtime.worker import Done, Job, ThreadWorker
from tests.support.raft.cluster import Cluster


class HeldWorker(ThreadWorker):
    """Holds back the results of its jobs until it is let go, like a disk that is slow to sync."""

    held = False
    held_from: Callable[[], bool] | None = None
    """Asked before each job: from the first on for which it is true, all are kept back."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._reports: deque[Callable[[], None]] = deque()

    def submit(self, job: Job, done: Done) -> None:
        if self.held_from is not None and self.held_from():
            self.held, self.held_from = True, None

        def report(result: Any, error: BaseException | None) -> None:
            self._reports.append(partial(done, result, error))
            self._report_oldest()

        super().submit(job, report)

    def _report_oldest(self) -> None:
        """Report the oldest result once `held` is false. The log needs results in the order of its jobs."""
        if self.held:
            asyncio.get_running_loop().call_later(0.005, self._report_oldest)
        else:
            self._reports.popleft()()


async def start_held(cluster: Cluster, node_id: NodeId) -> tuple[Node, HeldWorker]:
    """Start a node of a cluster in memory. Also return the worker that writes its log."""
    workers: list[HeldWorker] = []

    def make_worker(name: str) -> HeldWorker:
        workers.append(HeldWorker(name))
        return workers[-1]

    config, transport = cluster.config(node_id), cluster.network.transport(node_id)
    machine = cluster.machines[node_id] = cluster.make_machine(node_id)
    cluster.nodes[node_id] = await Node.start(config, machine, transport=transport, make_worker=make_worker)
    return cluster.nodes[node_id], workers[0]
