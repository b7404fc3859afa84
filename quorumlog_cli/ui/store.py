"""Puts, gets and lists keys on the node that the user selected.

Each function returns an `outcome` and the equivalent `command`. Writes are never retried, so that the page
shows that node's own response.
"""

import asyncio
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from typing import Final

from kvstore.client import Client, ClientError, KeyValue, PolicyUnmet, RangeResult
from kvstore.key_ranges import prefix_range
from quorumlog._text.printable import abbreviated
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.ui.commands import command_line
from quorumlog_cli.ui.language import Text
from quorumlog_cli.ui.states import Json, NodeState
from quorumlog_cli.ui.write_trace import WriteTrace
from quorumlog_server.entry_descriptions import KEY_BYTES_MAX

KEYS_MAX: Final = 20
"""The limit on keys per listing. The node sends their full values."""
SHOWN_BYTES_MAX: Final = 200
COMPARISON_TIMEOUT_S: Final = 0.5

_OUTCOMES: Final = {"no": "refused", "unknown": "unknown", "yes": "committed"}


async def put(
    cluster: Cluster, states: Mapping[str, NodeState], node: Node, key: str, value: str, *, isolates: bool
) -> Json:
    """Put a key at one node. The outcome is acknowledged, degraded, unmet, committed (with another error),
    refused or unknown.

    With `isolates`, the node is cut off just before the write is sent: a leader would step down before a
    user could do both by hand. Raises ClusterError if the isolation fails.
    """
    leader = _running_nodes(cluster, states).get(states[node.name].leader)
    description = f"put {abbreviated(key.encode(), KEY_BYTES_MAX)}"
    trace = WriteTrace(leader, cluster.nodes, description) if leader else None
    try:
        async with _client(cluster, node) as client:
            # Connecting and logging in must not count as replication. Also, until a node has served a
            # linearizable request, it contacts a majority before each write, which fails once it is isolated.
            with suppress(ClientError):
                await client.range(
                    key, count_only=True, serializable=not isolates, timeout_s=COMPARISON_TIMEOUT_S
                )
            if isolates:
                await _isolate(cluster, node)
            async with trace.running() if trace else nullcontext():
                result = await client.put(key, value)
    except ClientError as error:
        answer = _failure(error)
    else:
        is_met = result.ack is None or result.ack.met == "yes"
        answer = {"outcome": "acknowledged" if is_met else "degraded", "revision": result.header.revision}
    commands = [command_line(cluster, ["isolate", node.name])] if isolates else []
    piped = "printf - | " if value == "-" else ""  # as an argument, "-" means standard input
    commands.append(piped + _command(cluster, node, ["put"], key, value))
    return answer | {"trace": trace and trace.result(), "command": " && ".join(commands)}


async def _isolate(cluster: Cluster, node: Node) -> None:
    answers = await asyncio.to_thread(faults.ask, faults.isolate(cluster, node))
    if not any(isinstance(answer, dict) and answer.get("ok") for answer in answers.values()):
        raise ClusterError(
            Text(
                f"{node.name} could not be isolated: no node accepted the fault",
                f"无法隔离 {node.name}：没有节点接受这个故障",
            )
        )


async def get(
    cluster: Cluster, states: Mapping[str, NodeState], node: Node, key: str, *, is_serializable: bool
) -> Json:
    """Get a key at one node. The outcome is current, local, stale or refused. A serializable read is stale if
    another node had a later version of the key before the read began."""
    flags = ["--consistency=s"] if is_serializable else []
    answer: Json = {"command": _command(cluster, node, ["get", *flags], key)}
    other = _most_up_to_date(cluster, states, node) if is_serializable else None
    newer = None
    if other is not None:
        with suppress(ClientError):  # on failure, the read is not reported as stale
            async with _client(cluster, other) as client:
                newer = await client.range(key, serializable=True, timeout_s=COMPARISON_TIMEOUT_S)
    try:
        async with _client(cluster, node) as client:
            result = await client.range(key, serializable=is_serializable)
    except ClientError as error:
        return answer | _failure(error)
    answer |= {"outcome": "local" if is_serializable else "current", "found": _first_kv_json(result)}
    if (
        other
        and newer is not None
        and newer.header.revision > result.header.revision
        and newer.kvs != result.kvs
    ):
        answer |= {"outcome": "stale", "newer_at": other.name, "newer": _first_kv_json(newer)}
    return answer


async def keys(cluster: Cluster, node: Node, prefix: str) -> Json:
    """List keys from the node's local copy, which works without a majority."""
    flags = ["--prefix", "--consistency=s", f"--limit={KEYS_MAX}"]
    answer: Json = {"command": _command(cluster, node, ["get", *flags], prefix)}
    try:
        async with _client(cluster, node) as client:
            result = await client.range(*prefix_range(prefix.encode()), limit=KEYS_MAX, serializable=True)
    except ClientError as error:
        return answer | _failure(error)
    return answer | {"outcome": "listed", "keys": [*map(_kv_json, result.kvs)], "count": result.count}


def _client(cluster: Cluster, node: Node) -> Client:
    login = cluster.login
    return Client(node.client_url, user=login.user, password=login.password, exactly_once=False)


def _running_nodes(cluster: Cluster, states: Mapping[str, NodeState]) -> dict[str, Node]:
    return {node.name: node for node in cluster.nodes if states[node.name].process == "running"}


def _most_up_to_date(cluster: Cluster, states: Mapping[str, NodeState], excluded: Node) -> Node | None:
    """Return the running node with the highest term and applied index, excluding `excluded`."""
    others = [node for node in _running_nodes(cluster, states).values() if node != excluded]
    return max(
        others, key=lambda node: (states[node.name].term, states[node.name].applied_index), default=None
    )


def _command(cluster: Cluster, node: Node, command: list[str], *texts: str) -> str:
    separator = ["--"] if any(text.startswith("-") for text in texts) else []
    return command_line(cluster, ["ctl", *command, f"--endpoints={node.endpoint}", *separator, *texts])


def _failure(error: ClientError) -> Json:
    return {
        "outcome": "unmet" if isinstance(error, PolicyUnmet) else _OUTCOMES[error.applied],
        "error": str(error),
    }


def _first_kv_json(result: RangeResult) -> Json | None:
    return _kv_json(result.kvs[0]) if result.kvs else None


def _kv_json(kv: KeyValue) -> Json:
    return {
        "key": abbreviated(kv.key, SHOWN_BYTES_MAX),
        "value": abbreviated(kv.value, SHOWN_BYTES_MAX),
        "value_bytes": len(kv.value),
        "revision": kv.mod_revision,
    }
