"""A worker whose results a test can hold back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raft import Node, NodeId
from raft.runtime.worker import Done, Job, ThreadWorker
from tests.support.raft.cluster import Cluster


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
