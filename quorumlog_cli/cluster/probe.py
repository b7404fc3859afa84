"""Checks whether nodes serve requests, and finds the leader.

No credentials are needed: the owner of the processes can always start them and see their state. A node that
requires a login is probed through its health checks and metrics, which are unauthenticated.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Final, NamedTuple

from kvstore.client import AuthenticationFailed, Client, ClientError
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_server.compiled import MISSING_METRIC

ATTEMPT_S_MAX: Final = 2.0
"""The timeout for one attempt. A starting node may drop a call but answer the next."""
RETRY_INTERVAL_S: Final = 0.1
PROBE_TIMEOUT_S: Final = 5.0
"""The timeout for nodes that should already be serving. An election takes a second or two."""


class Serving(NamedTuple):
    """The Raft state of a node that answered a read."""

    role: str
    term: int
    applied: int


class NotServing(NamedTuple):
    reason: str


def query(nodes: Sequence[Node], timeout_s: float, *, linearizable: bool) -> dict[int, Serving | NotServing]:
    """Run `query_all` for a caller without an event loop."""
    return asyncio.run(query_all(nodes, timeout_s, linearizable=linearizable))


async def query_all(
    nodes: Sequence[Node], timeout_s: float, *, linearizable: bool
) -> dict[int, Serving | NotServing]:
    """Read from all nodes concurrently, until each responds or times out. Return the results by node number.

    A learner need only answer a serializable read. A node whose process has exited fails immediately, so that
    the user need not wait for the timeout to learn why it did not start."""
    deadline = time.monotonic() + timeout_s
    answers = await asyncio.gather(*(query_node(node, deadline, linearizable) for node in nodes))
    return dict(zip((node.number for node in nodes), answers, strict=True))


async def query_node(node: Node, deadline: float, linearizable: bool) -> Serving | NotServing:
    """Read from one node until it answers, or until `deadline`, a value of `time.monotonic`."""
    reason = "its process has exited"
    while node.state != "stopped":
        attempt_s = min(ATTEMPT_S_MAX, max(RETRY_INTERVAL_S, deadline - time.monotonic()))
        try:
            async with Client(node.client_url, timeout_s=attempt_s) as client:
                status = await client.status(client.endpoints[0])
                await client.get(b"health", serializable=not linearizable or status.is_learner)
                status = await client.status(client.endpoints[0])
            role = _role(status.is_learner, status.is_leader, has_leader=bool(status.leader))
            return Serving(role, status.raft_term, status.raft_applied_index)
        except AuthenticationFailed:
            answer = await asyncio.to_thread(_probe_without_login, node, linearizable)
            if isinstance(answer, Serving):
                return answer
            reason = answer.reason
        except ClientError as error:
            reason = error.message
        if time.monotonic() + RETRY_INTERVAL_S >= deadline:
            break
        await asyncio.sleep(RETRY_INTERVAL_S)
    return NotServing(reason)


def _probe_without_login(node: Node, linearizable: bool) -> Serving | NotServing:
    try:
        metrics = _metrics(node)
        if linearizable and not metrics["etcd_server_is_learner"]:
            _get(node, "/readyz/linearizable_read")
            metrics = _metrics(node)
        else:
            _get(node, "/readyz/serializable_read")
    except (OSError, HTTPException) as error:
        return NotServing(str(error))
    role = _role(
        *(bool(metrics[f"etcd_server_{name}"]) for name in ("is_learner", "is_leader", "has_leader"))
    )
    return Serving(
        role, int(metrics["quorumlog_raft_term"]), int(metrics["etcd_server_proposals_applied_total"])
    )


def lacks_compiled_modules(node: Node) -> bool:
    """Return whether a node reports missing compiled modules; False if it does not respond."""
    try:
        return bool(_metrics(node).get(MISSING_METRIC))
    except OSError, HTTPException:
        return False


def _metrics(node: Node) -> dict[str, float]:
    """Return the value of each series."""
    lines = [line.rpartition(" ") for line in _get(node, "/metrics").splitlines() if not line.startswith("#")]
    return {series: float(value) for series, _, value in lines}


def _get(node: Node, path: str) -> str:
    """Fetch a page from the client port. Raises OSError or HTTPException."""
    with closing(HTTPConnection(node.endpoint, timeout=PROBE_TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read().decode(errors="replace")
    if response.status != HTTPStatus.OK:
        raise HTTPException(text.strip())
    return text


def _role(is_learner: bool, is_leader: bool, has_leader: bool) -> str:
    if is_learner:
        return "learner"
    return "leader" if is_leader else "follower" if has_leader else "no-leader"


def leader(nodes: Sequence[Node]) -> Node:
    """Run `find_leader` for a caller without an event loop."""
    return asyncio.run(find_leader(nodes))


async def find_leader(nodes: Sequence[Node]) -> Node:
    """Return the leader, waiting for an election if a majority is running. Raises ClusterError."""
    deadline = time.monotonic() + PROBE_TIMEOUT_S
    while True:
        running = [node for node in nodes if node.state == "running"]
        answers = await query_all(running, ATTEMPT_S_MAX, linearizable=False)
        # A partitioned leader may not yet be aware of its successor, which has a higher term.
        leaders = {
            answer.term: number
            for number, answer in answers.items()
            if isinstance(answer, Serving) and answer.role == "leader"
        }
        if leaders:
            return next(node for node in nodes if node.number == leaders[max(leaders)])
        if 2 * len(running) <= len(nodes):
            raise ClusterError(
                f"there is no leader: {len(running)} of {len(nodes)} nodes are running, no majority"
            )
        if time.monotonic() >= deadline:
            raise ClusterError(
                "there is no leader: either an election is in progress, or there is no majority"
            )
        await asyncio.sleep(RETRY_INTERVAL_S)


def may_have_key(node: Node, key: str) -> bool:
    """Return True if a node has `key`, or requires a login to read it. Return False on other errors."""

    async def get() -> bool:
        async with Client(node.client_url, timeout_s=PROBE_TIMEOUT_S) as client:
            return await client.get(key, serializable=True) is not None

    try:
        return asyncio.run(get())
    except ClientError as error:
        return isinstance(error, AuthenticationFailed)
