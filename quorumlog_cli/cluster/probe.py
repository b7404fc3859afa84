"""Checks whether nodes serve requests, and finds the leader."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.client import Client, ClientError
from quorumlog_cli.cluster.node import ClusterError, Node

ATTEMPT_S_MAX: Final = 2.0
"""A starting node may drop a call, and answer the next one."""
RETRY_INTERVAL_S: Final = 0.1
PROBE_TIMEOUT_S: Final = 5.0
"""The timeout for nodes that should already be serving. An election takes a second or two."""


class Serving(NamedTuple):
    role: str
    term: int
    applied: int


class NotServing(NamedTuple):
    reason: str


def ask(nodes: Sequence[Node], timeout_s: float, *, linearizable: bool) -> dict[int, Serving | NotServing]:
    """Read from all nodes at once, until each answers or the timeout expires. Return the answers by number.

    A learner need only answer a serializable read. A node whose process has exited fails immediately, so that
    the user need not wait for the timeout to learn why it did not start."""
    deadline = time.monotonic() + timeout_s

    async def all_of_them() -> list[Serving | NotServing]:
        return await asyncio.gather(*(_ask(node, deadline, linearizable) for node in nodes))

    return dict(zip((node.number for node in nodes), asyncio.run(all_of_them()), strict=True))


async def _ask(node: Node, deadline: float, linearizable: bool) -> Serving | NotServing:
    reason = "its process has ended"
    while node.state != "stopped":
        attempt_s = min(ATTEMPT_S_MAX, max(RETRY_INTERVAL_S, deadline - time.monotonic()))
        try:
            async with Client(node.client_url, timeout_s=attempt_s) as client:
                status = await client.status(client.endpoints[0])
                await client.get(b"health", serializable=not linearizable or status.is_learner)
                status = await client.status(client.endpoints[0])
            role = "leader" if status.is_leader else "follower" if status.leader else "no-leader"
            role = "learner" if status.is_learner else role
            return Serving(role, status.raft_term, status.raft_applied_index)
        except ClientError as error:
            reason = error.message
        if time.monotonic() + RETRY_INTERVAL_S >= deadline:
            break
        await asyncio.sleep(RETRY_INTERVAL_S)
    return NotServing(reason)


def leader(nodes: Sequence[Node]) -> Node:
    """Return the node that leads. Wait for an election if there may be one. Raises ClusterError."""
    deadline = time.monotonic() + PROBE_TIMEOUT_S
    while True:
        running = [node for node in nodes if node.state == "running"]
        answers = ask(running, ATTEMPT_S_MAX, linearizable=False)
        # A leader that was cut off may not know yet that there is a new one, with a higher term.
        leaders = {
            answer.term: number
            for number, answer in answers.items()
            if isinstance(answer, Serving) and answer.role == "leader"
        }
        if leaders:
            return next(node for node in nodes if node.number == leaders[max(leaders)])
        if 2 * len(running) <= len(nodes):
            raise ClusterError(f"there is no leader: {len(running)} of {len(nodes)} nodes run, no majority")
        if time.monotonic() >= deadline:
            raise ClusterError(
                "there is no leader: either an election is in progress, or there is no majority"
            )
        time.sleep(RETRY_INTERVAL_S)


def has_key(node: Node, key: str) -> bool:
    """Return whether a node has a key. If it does not answer, that counts as no."""

    async def get() -> bool:
        async with Client(node.client_url, timeout_s=PROBE_TIMEOUT_S) as client:
            return await client.get(key, serializable=True) is not None

    try:
        return asyncio.run(get())
    except ClientError:
        return False
