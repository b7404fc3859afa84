"""Faults between the nodes of a test cluster.

The nodes inject the faults themselves, but a paused node accepts no requests, and a restart clears its
faults. This module keeps the requests since the last heal, and resends them once a node is running again.
"""

import threading
from collections import defaultdict

from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError, Node

TIMEOUT_S = 30.0
"""A generous timeout: a busy machine must not fail a test."""


class PeerLinks:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._active: dict[Node, list[faults.Request]] = defaultdict(list)
        self._unsent: dict[Node, list[faults.Request]] = {}
        """The pending requests of each node. Stopped and starting nodes have no entry."""

    def inject(self, requests: faults.Requests) -> None:
        """Record the requests, and send them to the running nodes. Raises ClusterError."""
        with self._lock:
            for node, request in requests.items():
                self._active[node] = [] if request["op"] == "heal" else [*self._active[node], request]
                if node in self._unsent:
                    self._unsent[node].append(request)
        self.flush()

    def node_stopped(self, node: Node) -> None:
        with self._lock:
            self._unsent.pop(node, None)

    def node_started(self, node: Node) -> None:
        """Send a restarted node its active faults. Raises ClusterError."""
        with self._lock:
            self._unsent[node] = list(self._active[node])
        self.flush()

    def flush(self) -> None:
        """Send each running node its pending requests. Raises ClusterError."""
        with self._lock:
            while answers := faults.ask(
                {node: unsent[0] for node, unsent in self._unsent.items() if unsent}, TIMEOUT_S
            ):
                for node, answer in answers.items():
                    if not isinstance(answer, dict) or not answer.get("ok"):
                        raise ClusterError(f"{node.name} did not accept a fault: {answer}")
                    del self._unsent[node][0]
