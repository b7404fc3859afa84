"""What one node has reported (quorumlog_server.faults.control), with names in place of member ids."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from quorumlog_cli.cluster.faults import TIMEOUT_S
from quorumlog_cli.cluster.node import Node
from quorumlog_server.faults.client import AskError, PendingRequest

Json: TypeAlias = dict[str, Any]
Process: TypeAlias = Literal["running", "silent", "paused", "stopped"]
"""A silent process exists, but does not answer: it is starting, or hangs."""

ZONE_LABEL: Final = "zone"


class LinkFault(NamedTuple):
    """What is injected into the messages from one node to another."""

    source: str
    target: str
    is_cut: bool = False
    delay_ms: int = 0
    loss_percent: float = 0


class Entry(NamedTuple):
    index: int  # type: ignore[assignment] # shadows tuple.index, which nobody calls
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
    """How far the nodes have a leader's log, as it knows."""

    persisted: Mapping[str, int]
    majority_index: int
    policy_index: int | None


@dataclass(frozen=True, slots=True)
class NodeState:
    """The last that was seen of a node. It has no role if it has never answered."""

    name: str
    process: Process = "running"
    problem: str = ""
    """Why it is silent."""
    zone: str = ""
    is_voter: bool = True
    role: str = ""
    term: int = 0
    leader: str = ""
    first_index: int = 1
    snapshot_index: int = 0
    """Of the last snapshot that it has installed since it started."""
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
    """One answer of a node."""

    state: NodeState
    member_id: int = 0
    entries: Sequence[Entry] = ()
    role_changes: Sequence[RoleChange] = ()
    members: Mapping[str, Json] = field(default_factory=dict)
    """The `zone` and `is_voter` of every node."""


def leader_of(states: Iterable[NodeState]) -> NodeState | None:
    """Return the running leader of the highest term. One that is cut off may not know of its successor."""
    leaders = [state for state in states if state.role == "leader" and state.process == "running"]
    return max(leaders, key=lambda state: state.term, default=None)


async def observe(node: Node, nodes: Sequence[Node], after: int, threads: Executor | None = None) -> Report:
    """Ask one of the nodes for its state, and for its entries after an index. Raises AskError."""

    def ask() -> Json:
        return PendingRequest(str(node.data_dir), {"op": "observe", "after": after}, TIMEOUT_S).answer()

    answer = await asyncio.get_running_loop().run_in_executor(threads, ask)
    if not answer.get("ok"):
        raise AskError(str(answer.get("error")))
    return _report(node.name, answer, nodes)


def _report(name: str, answer: Json, nodes: Sequence[Node]) -> Report:
    raft = answer["raft"]
    members = {
        node.name: one for one in raft["members"] for node in nodes if node.peer_url in one["peer_urls"]
    }
    names = {member["id"]: each for each, member in members.items()}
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
            each: {"zone": member["labels"].get(ZONE_LABEL, ""), "is_voter": not member["is_learner"]}
            for each, member in members.items()
        },
    )


def _fault(own: str, peer: str, link: Json) -> LinkFault:
    source, target = (own, peer) if link["direction"] == "out" else (peer, own)
    return LinkFault(source, target, link["cut"], link["delay_ms"], link["loss_percent"])
