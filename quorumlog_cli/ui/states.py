"""Node state reports (see quorumlog_server.faults.control), with names in place of member ids."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from quorumlog_cli.cluster.faults import TIMEOUT_S
from quorumlog_cli.cluster.node import Node
from quorumlog_server.faults.client import AskError, PendingRequest

type Json = dict[str, Any]
type Process = Literal["running", "silent", "paused", "stopped"]
"""A silent process exists but does not respond: it is starting or hung."""

ZONE_LABEL: Final = "zone"


class LinkFault(NamedTuple):
    """A fault injected into the messages from one node to another."""

    source: str
    target: str
    is_cut: bool = False
    delay_ms: int = 0
    loss_percent: float = 0


class Entry(NamedTuple):
    index: int  # type: ignore[assignment] # shadows tuple.index, which is never used
    term: int
    text: str
    is_bookkeeping: bool = False


class RoleChange(NamedTuple):
    unix_s: float
    node: str
    role: str
    term: int
    leader: str = ""
    voted_for: str = ""
    leader_reason: str = ""


class Replication(NamedTuple):
    """The replication progress of each node, as seen by the leader."""

    persisted: Mapping[str, int]
    majority_index: int
    policy_index: int | None


@dataclass(frozen=True, slots=True)
class NodeState:
    """A node's last observed state. `role` is empty if the node has never responded."""

    name: str
    process: Process = "running"
    problem: str = ""
    """The reason the node is silent."""
    zone: str = ""
    is_voter: bool = True
    role: str = ""
    term: int = 0
    leader: str = ""
    first_index: int = 1
    snapshot_index: int = 0
    """The index of the last snapshot that the node installed since it started."""
    last_index: int = 0
    stable_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    faults: tuple[LinkFault, ...] = ()
    policy: Json | None = None
    replication: Replication | None = None
    is_auth_enabled: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """A node's response to one poll."""

    state: NodeState
    member_id: int = 0
    entries: Sequence[Entry] = ()
    role_changes: Sequence[RoleChange] = ()
    members: Mapping[str, Json] = field(default_factory=dict)
    """The `zone` and `is_voter` of every node."""


def find_leader(states: Iterable[NodeState]) -> NodeState | None:
    """Return the running leader with the highest term. A partitioned leader may be unaware of a successor."""
    leaders = [state for state in states if state.role == "leader" and state.process == "running"]
    return max(leaders, key=lambda state: state.term, default=None)


async def observe(node: Node, nodes: Sequence[Node], after: int, threads: Executor | None = None) -> Report:
    """Query a node for its state, and for its entries after index `after`. Raises AskError."""

    def query() -> Json:
        return PendingRequest(str(node.data_dir), {"op": "observe", "after": after}, TIMEOUT_S).answer()

    answer = await asyncio.get_running_loop().run_in_executor(threads, query)
    if not answer.get("ok"):
        raise AskError(str(answer.get("error")))
    return _report(node.name, answer, nodes)


def _report(name: str, answer: Json, nodes: Sequence[Node]) -> Report:
    raft = answer["raft"]
    members = {
        node.name: member
        for member in raft["members"]
        for node in nodes
        if node.peer_url in member["peer_urls"]
    }
    names = {member["id"]: node_name for node_name, member in members.items()}
    replication = raft["replication"]
    state = NodeState(
        name,
        role=raft["role"],
        term=raft["term"],
        leader=names.get(raft["leader"], ""),
        first_index=raft["first_index"],
        snapshot_index=raft["snapshot_index"],
        last_index=raft["last_index"],
        stable_index=raft["stable_index"],
        commit_index=raft["commit_index"],
        applied_index=raft["applied_index"],
        faults=tuple(
            _fault(name, names[link["peer"]["id"]], link)
            for link in answer["links"]
            if link["peer"]["id"] in names
        ),
        policy=raft["policy"],
        replication=replication
        and Replication(
            {names[i]: index for i, index in replication["persisted"] if i in names},
            replication["majority_index"],
            replication["policy_index"],
        ),
        is_auth_enabled=raft["is_auth_enabled"],
    )
    return Report(
        state,
        answer["member"]["id"],
        [Entry(**entry) for entry in raft["entries"]],
        [
            RoleChange(
                node=name, **change | {key: names.get(change[key], "") for key in ("leader", "voted_for")}
            )
            for change in raft["role_changes"]
        ],
        {
            node_name: {"zone": member["labels"].get(ZONE_LABEL, ""), "is_voter": not member["is_learner"]}
            for node_name, member in members.items()
        },
    )


def _fault(node: str, peer: str, link: Json) -> LinkFault:
    source, target = (node, peer) if link["direction"] == "out" else (peer, node)
    return LinkFault(source, target, link["cut"], link["delay_ms"], link["loss_percent"])
