"""Finds the other members when none answers at the endpoints. That works only for a local cluster."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import Final

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import load
from quorumlog_cli.cluster.settings import PROGRAM, settings_of
from quorumlog_cli.console.exits import UsageError

DEFAULT_NODES: Final = (1, 2, 3)
"""Those of a local cluster whose directory is not known here. `quorumlog tx` asks the same."""


def other_local_nodes(endpoints: Collection[str], environ: Mapping[str, str] = os.environ) -> list[str]:
    """If one of `endpoints` belongs to the local cluster, return those of its other nodes."""
    try:
        cluster = load(settings_of(environ, PROGRAM))
    except (ClusterError, UsageError, OSError):  # `quorumlog cluster status` explains it
        return []
    asked = {endpoint.replace("localhost:", "127.0.0.1:") for endpoint in endpoints}
    current = [cluster.node(number).endpoint for number in cluster.numbers or DEFAULT_NODES]
    if asked.isdisjoint([*current, *(cluster.node(number).endpoint for number in cluster.gone)]):
        return []
    return [endpoint for endpoint in current if endpoint not in asked]
