"""The test cluster's own requests to its nodes. They bypass the client links, and are not recorded.

Each function raises ClusterError if it fails.
"""

import asyncio
import shlex
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from kvstore.client import Client, ClientError, Compare, Put, RequestRefused, Txn, prefix_range
from quorumlog_cli.cluster import faults, probe
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import clean_environment, wait_until

TIMEOUT_S: Final = 60.0
"""The timeout for operations that normally take seconds. A busy machine must not fail a test."""

_PADDING: Final = Txn().when(Compare("VERSION", "padding", "<", 0)).then(Put("padding", bytes(256 * 1024)))
"""A txn that takes up log space but changes no key or revision, since its condition never holds."""
_PADDINGS_IN_FLIGHT: Final = 8


async def wait_until_published(nodes: Sequence[Node], *, has_labels: bool) -> None:
    """Wait for a new cluster to enable sessions and store labels, which follows its first election."""
    async with Client(nodes[0].endpoint) as client:

        async def is_published() -> bool:
            with suppress(ClientError):
                members = (await client.ack_status(nodes[0].endpoint)).members
                return await client.sessions_enabled() and all(
                    member.labels or not has_labels for member in members
                )
            return False

        await wait_until(is_published, "the cluster has sessions and its members' labels", TIMEOUT_S)


def set_ack_policy(node: Node, options: str) -> None:
    command = [sys.executable, "-P", "-m", "quorumlog", "ack", "set", *shlex.split(options)]
    command += ["--endpoints", node.endpoint, "--timeout", f"{TIMEOUT_S:g}"]
    # `close_fds` would cause a fork on macOS, which is unsafe: see quorumlog_cli.cluster.child.
    result = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, close_fds=False)
    if result.returncode:
        raise ClusterError(f"cannot set ack_policy={options!r}: {result.stderr.strip()}")


async def confirmed_leader(nodes: Sequence[Node], timeout_s: float) -> Node:
    """Return the leader once it has served a linearizable read, which a leader in a minority cannot."""
    running = [node for node in nodes if node.state == "running"]
    if 2 * len(running) <= len(nodes):
        raise ClusterError(f"there is no leader: only {len(running)} of {len(nodes)} nodes are running")
    deadline = time.monotonic() + timeout_s

    async def wait_until_leader(node: Node) -> Node:
        while True:
            answer = await probe.query_node(node, deadline, linearizable=True)
            if isinstance(answer, probe.Serving) and answer.role == "leader":
                return node
            await asyncio.sleep(probe.RETRY_INTERVAL_S)

    tasks = [asyncio.create_task(wait_until_leader(node)) for node in running]
    try:
        done, _ = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    if not done:
        raise ClusterError(f"there is no leader after {timeout_s:g} s: can a majority reach each other?")
    return done.pop().result()


async def wait_until_caught_up(nodes: Sequence[Node]) -> None:
    """Wait until each running node has served a linearizable read."""
    running = [node for node in nodes if node.state == "running"]
    for number, answer in (await probe.query_all(running, TIMEOUT_S, linearizable=True)).items():
        if isinstance(answer, probe.NotServing):
            raise ClusterError(f"n{number} is not serving: {answer.reason}")


async def empty_store(nodes: Sequence[Node]) -> int:
    """Remove all leases and keys from all nodes, and return the resulting revision."""
    try:
        async with Client([node.endpoint for node in nodes], timeout_s=TIMEOUT_S) as client:
            for lease_id in await client.lease_list():
                with suppress(RequestRefused):  # it just expired
                    await client.lease_revoke(lease_id)
            revision = (await client.delete(*prefix_range(""))).header.revision
    except ClientError as error:
        raise ClusterError(f"cannot empty the store: {error}") from error
    await wait_until_caught_up(nodes)
    return revision


async def move_leader(nodes: Sequence[Node], target: Node, options: dict[str, Any]) -> None:
    async with Client([node.endpoint for node in nodes], **options) as client:

        async def try_transfer() -> bool:
            leader = await confirmed_leader(nodes, TIMEOUT_S)
            if leader != target:
                try:
                    member_id = (await client.status(target.endpoint)).header.member_id
                    await client.move_leader(leader.endpoint, member_id)
                except ClientError as error:
                    if await confirmed_leader(nodes, TIMEOUT_S) == leader:
                        raise ClusterError(f"cannot move leadership to {target.name}: {error}") from error
            return leader == target

        await wait_until(try_transfer, f"{target.name} is the leader", TIMEOUT_S)


async def compact_logs(nodes: Sequence[Node], lagging: Node, options: dict[str, Any]) -> None:
    """Write until every other running node has compacted the entries that the isolated `lagging` needs."""
    leader = await confirmed_leader(nodes, TIMEOUT_S)
    others = [node for node in nodes if node != lagging and node.state == "running"]
    needed_index = max(await _observe(others, "last_index")) + 1
    async with Client(leader.endpoint, **options) as client:

        async def is_compacted() -> bool:
            writes = [client.txn(_PADDING) for _ in range(_PADDINGS_IN_FLIGHT)]
            # Ignore other errors: without the lagging node, the ack policy may be unmet.
            for result in await asyncio.gather(*writes, return_exceptions=True):
                if isinstance(result, RequestRefused):
                    raise ClusterError(f"cannot fill the log: {result}")
            return min(await _observe(others, "first_index")) > needed_index

        description = f"the other nodes commit without {lagging.name}, and compact their logs"
        await wait_until(is_compacted, description, TIMEOUT_S)


async def _observe(nodes: Sequence[Node], name: str) -> list[int]:
    """Return one field of each node's Raft state."""
    request = {"op": "observe", "after": sys.maxsize}
    answers = await asyncio.to_thread(faults.ask, dict.fromkeys(nodes, request), TIMEOUT_S)
    values = []
    for node in nodes:
        answer = answers.get(node)
        if not isinstance(answer, dict) or not answer.get("ok"):
            raise ClusterError(f"{node.name} did not report its state: {answer}")
        values.append(answer["raft"][name])
    return values
