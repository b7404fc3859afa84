"""The default addresses for commands that are run without one.

Requests go to the local cluster's first port, whatever is listening there. The other nodes are added only if
that port is closed. Otherwise a client could fail over from a live node, and hide the effects of a partition.
"""

from collections.abc import Mapping

from quorumlog_cli.cluster.numbering import (
    COORDINATOR_PORT_VARIABLE,
    FIRST_COORDINATOR_PORT,
    FIRST_PORT,
    PORT_VARIABLE,
    PORTS_PER_NODE,
    default_coordinator_port,
    is_listening,
    read_port,
)


def default_endpoints(environ: Mapping[str, str]) -> list[str]:
    """Return the endpoints for requests to the store. Raises UsageError."""
    port = read_port(environ, PORT_VARIABLE) or FIRST_PORT
    first = f"127.0.0.1:{port}"
    if is_listening(port):
        return [first]
    from quorumlog_cli.cluster.record import other_local_nodes  # imported late: `get` must start quickly

    return [first, *other_local_nodes([first], environ)]


def default_coordinator_urls(environ: Mapping[str, str]) -> list[str]:
    """Return the URLs for requests about distributed transactions. Raises UsageError."""
    from quorumlog_cli.cluster.record import find_local_cluster

    port = read_port(environ, PORT_VARIABLE) or FIRST_PORT
    if cluster := find_local_cluster([f"127.0.0.1:{port}"], environ):
        return [node.coordinator_url for node in cluster.nodes]
    first = read_port(environ, COORDINATOR_PORT_VARIABLE) or default_coordinator_port(port)
    count = 3 if first == FIRST_COORDINATOR_PORT else 1  # the library and compose.yaml assume three nodes
    return [f"http://127.0.0.1:{first + PORTS_PER_NODE * index}" for index in range(count)]
