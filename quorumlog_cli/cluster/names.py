"""Resolves the node names that users type."""

from __future__ import annotations

from quorumlog_cli.cluster.node import Node
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.exits import UsageError


def node_called(text: str, cluster: Cluster) -> Node:
    """Return the node for "2", "n2" or "leader". Raises UsageError, and ClusterError if nobody leads."""
    word = text.strip().lower()
    if word == "leader":
        from quorumlog_cli.cluster.probe import leader  # loads the client, which takes longer than `kill 2`

        return leader(cluster.nodes)
    for node in cluster.nodes:
        if word in (node.name, str(node.number)):
            return node
    raise UsageError(no_such_node(text, cluster))


def no_such_node(text: str, cluster: Cluster) -> str:
    """Return the error message for a name that matches no node."""
    nodes = "nodes" if len(cluster.numbers) > 1 else "only node"
    return f"no node {text!r}: this cluster has {nodes} {numbers(cluster)}"


def numbers(cluster: Cluster) -> str:
    """Return "1 to 3" or "2, 3, 4"."""
    if len(cluster.numbers) > 1 and cluster.numbers == list(range(1, len(cluster.numbers) + 1)):
        return f"1 to {len(cluster.numbers)}"
    return ", ".join(map(str, cluster.numbers))
