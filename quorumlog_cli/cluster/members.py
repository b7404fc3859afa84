"""Lists and changes the members of a local cluster."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from kvstore.client import Client, ClientError, OutcomeUnknown, Unavailable
from kvstore.client.errors import LEARNER_NOT_READY_TEXT
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.console.exits import login_hint, without_etcd_prefix

REQUEST_S: Final = 5.0
RETRY_INTERVAL_S: Final = 0.2


def request[T](cluster: Cluster, action: Callable[[Client], Awaitable[T]], error_prefix: str) -> T:
    """Run `action` with a client of the cluster. Raises ClusterError, prefixed with `error_prefix`."""

    async def run_action() -> T:
        endpoints = [node.client_url for node in cluster.nodes]
        user, password = cluster.login.user, cluster.login.password
        async with Client(endpoints, timeout_s=REQUEST_S, user=user, password=password) as client:
            return await action(client)

    try:
        return asyncio.run(run_action())
    except OutcomeUnknown as error:
        raise ClusterError(
            f"{error_prefix}, or the outcome is unknown: {without_etcd_prefix(error.message)}; "
            "retry the command"
        ) from error
    except ClientError as error:
        if hint := login_hint(error):
            raise ClusterError(f"refused: {without_etcd_prefix(error.message)}{hint}") from error
        raise ClusterError(f"{error_prefix}: {without_etcd_prefix(error.message)}") from error


def find_member_id(cluster: Cluster, node: Node) -> int | None:
    """Return the id of the member with this node's peer URL; None if there is none. Raises ClusterError."""
    response = request(
        cluster,
        lambda client: client.member_list(),
        f"cannot list the members; is there a majority? For details, run {cluster.program} ctl doctor",
    )
    return next((member.member_id for member in response.members if node.peer_url in member.peer_urls), None)


def voters(cluster: Cluster) -> list[Node]:
    """Return the voting nodes, or all nodes if the member list is unavailable."""
    try:
        response = request(cluster, lambda client: client.member_list(linearizable=False), "failed")
    except ClusterError:
        return cluster.nodes
    voting = {url for member in response.members if not member.is_learner for url in member.peer_urls}
    return [node for node in cluster.nodes if node.peer_url in voting]


def promote(cluster: Cluster, node: Node, timeout_s: float) -> None:
    """Promote a learner to a voter as soon as it has caught up. Raises ClusterError."""
    member = find_member_id(cluster, node)
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            request(cluster, lambda client: client.member_promote(member or 0), f"cannot promote {node.name}")
            return
        except ClusterError as error:
            cause = error.__cause__
            is_lagging = isinstance(cause, ClientError) and cause.message == LEARNER_NOT_READY_TEXT
            if not (is_lagging or isinstance(cause, Unavailable)) or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)
