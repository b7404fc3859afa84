"""Finds the running nodes of the local cluster.

Only nodes whose processes run count. A stopped cluster leaves its record behind, and by now its ports may
belong to another store.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Cluster, load
from quorumlog_cli.cluster.settings import PROGRAM, settings_of
from quorumlog_cli.console.exits import UsageError


def cluster_at(endpoints: Collection[str], environ: Mapping[str, str] = os.environ) -> Cluster | None:
    """Return the local cluster if it has a running node, and if one of `endpoints` is or was its own."""
    try:
        cluster = load(settings_of(environ, PROGRAM))
    except (ClusterError, UsageError, OSError):  # `quorumlog cluster status` explains it
        return None
    own = {cluster.node(number).endpoint for number in (*cluster.numbers, *cluster.gone)}
    if own.isdisjoint(_numeric(endpoints)) or all(node.state == "stopped" for node in cluster.nodes):
        return None
    return cluster


def other_local_nodes(endpoints: Collection[str], environ: Mapping[str, str] = os.environ) -> list[str]:
    """If one of `endpoints` belongs to the local cluster, return those of its other running nodes."""
    cluster = cluster_at(endpoints, environ)
    running = [node.endpoint for node in cluster.nodes if node.state == "running"] if cluster else []
    return [endpoint for endpoint in running if endpoint not in _numeric(endpoints)]


def _numeric(endpoints: Collection[str]) -> set[str]:
    return {endpoint.replace("localhost:", "127.0.0.1:") for endpoint in endpoints}
