"""A cluster of real nodes for your own tests, with fault injection. See `quorumlog manual partition-tests`.

cluster       `LocalCluster`, which the fixture `quorumlog_cluster` provides
control       its requests to the nodes: setup, leadership, log compaction
peer_links    faults between the nodes
client_links  faults between the application and a node
responses     finds the response to a request in the bytes of a connection
recorder      records the calls of the cluster's clients
verdict       checks them for linearizability
"""

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.testing.cluster import LocalCluster, LocalNode
from quorumlog_cli.testing.verdict import Inconclusive, NotLinearizable

__all__ = ["ClusterError", "Inconclusive", "LocalCluster", "LocalNode", "NotLinearizable"]
