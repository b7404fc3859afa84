"""The cluster that the runs of one test share."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

from kvstore.client import Client
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.testing.cluster import LocalCluster


class SharedNodes:
    store: Client
    """For the search itself, on the cluster's event loop. It bypasses the client links."""

    def __init__(self, user: str, password: str) -> None:
        self._user, self._password = user, password
        self._cluster: LocalCluster | None = None
        self._stack = ExitStack()

    def take(self, start: Callable[[], AbstractContextManager[LocalCluster]]) -> LocalCluster:
        """Return a cluster with an empty store and no faults. Call `start` if a new one is needed.

        Its first node leads, so that a case meets the same leader whenever it is run.
        """
        if self._cluster is not None:
            try:
                self._cluster._reset()
            except ClusterError:
                self.close()
        if self._cluster is None:
            self._cluster = cluster = self._stack.enter_context(start())
            endpoints = [node.direct.endpoint for node in cluster.nodes]
            store = Client(endpoints, user=self._user, password=self._password)
            self.store = cluster._run(cluster._resources.enter_async_context(store))
        self._cluster.move_leader(self._cluster.nodes[0])
        return self._cluster

    def close(self) -> None:
        self._cluster = None
        self._stack.close()
