"""A cluster of real nodes for your own tests, with fault injection. See `quorumlog manual partition-tests`.

cluster            `LocalCluster`, which the fixture `quorumlog_cluster` provides
control            its requests to the nodes: setup, leadership, log compaction
peer_links         faults between the nodes
client_links       faults between the application and a node
exchanges          a request on its way through such a link
connections        finds requests and responses in the bytes of a connection
requests           the operation and the keys of a request, alike for gRPC and JSON
responses          the same for the result of a response
participant_links  the proxies in front of the application's services
calls              a call on its way through such a proxy
recorder           records the calls of the cluster's clients
verdict            checks them for linearizability
warnings           for a test that passes without having checked what it seems to
search             runs a test with each fault at each of its requests
without_faults     the block that keeps the search away from setup and checks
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
