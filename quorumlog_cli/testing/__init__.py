"""A cluster of real nodes for your own tests, with fault injection. See `quorumlog manual partition-tests`.

`cluster` defines `LocalCluster`, `verdict` checks its history, and `search` implements the fault search.
"""

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.testing.cluster import LocalCluster, LocalNode
from quorumlog_cli.testing.verdict import Inconclusive, NotLinearizable
from quorumlog_cli.testing.warnings import ClusterWarning, FaultNotInjected, StaleRead

__all__ = [
    "ClusterError",
    "ClusterWarning",
    "FaultNotInjected",
    "Inconclusive",
    "LocalCluster",
    "LocalNode",
    "NotLinearizable",
    "StaleRead",
]
