"""Cuts and heals the links between members of a cluster that runs with --enable-fault-injection.

The members themselves drop the messages, so this works on any machine, and in milliseconds. wires.py cuts
real networks, of which the members know nothing.
"""

import asyncio
from collections.abc import Collection
from typing import Any

from quorumlog_server.faults.client import PendingRequest
from tests.support.cluster.cluster import HANG_S, ClusterError, LocalCluster
from tests.support.cluster.cuts import Link

FAULT_INJECTION = ("--enable-fault-injection",)
"""The flag that each member needs."""


async def cut(cluster: LocalCluster, links: Collection[Link]) -> None:
    """Stop all messages on these links (see cuts.py), and restore all others. All members must run.

    Members are named by their URLs, because a name is known only after the member has published it.
    """
    urls = [member.peer_url for member in cluster.members]
    requests = {}
    for index in range(len(urls)):
        ends = {
            "out": [urls[to] for sender, to in links if sender == index],
            "in": [urls[sender] for sender, to in links if to == index],
        }
        changes: list[dict[str, Any]] = [{"peers": "all", "cut": False}]
        changes += [{"peers": peers, "direction": way, "cut": True} for way, peers in ends.items() if peers]
        requests[index] = {"op": "set", "links": changes}
    await _tell(cluster, requests)


async def isolate(cluster: LocalCluster, index: int) -> None:
    """Stop all messages from and to a member. The others need not run."""
    await _tell(cluster, {index: {"op": "set", "links": [{"peers": "all", "cut": True}]}})


async def change(cluster: LocalCluster, link: Link, **rule: object) -> None:
    """Set `cut`, `delay_ms` or `loss_percent` for one link, at its sender."""
    sender, to = link
    rule = {"peers": [cluster.members[to].peer_url], "direction": "out", **rule}
    await _tell(cluster, {sender: {"op": "set", "links": [rule]}})


async def heal(cluster: LocalCluster, *indices: int) -> None:
    """Restore all links of these members, or of all that run."""
    await _tell(cluster, {index: {"op": "heal"} for index in indices or cluster.running()})


async def _tell(cluster: LocalCluster, requests: dict[int, Any]) -> None:
    """Send all requests at the same time. Raises ClusterError and AskError."""

    def ask() -> list[dict[str, Any]]:
        questions = [
            PendingRequest(str(cluster.members[index].data_dir), request, HANG_S)
            for index, request in requests.items()
        ]
        return [question.answer() for question in questions]

    for index, answer in zip(requests, await asyncio.to_thread(ask), strict=True):
        if not answer.get("ok"):
            raise ClusterError(f"{cluster.members[index].name}: {answer.get('error')}")
