"""A divergent ("second") history of a cluster that has grown: what its first member writes alone, from a disk
that lists no other member.

This cannot be prevented as long as the member has no contact with the others. So its responses are
disregarded, and only one thing is required: on contact it must stop, and say why. A second history has its
own checkers with all invariants. They find a member that joins the others and silently drops what it had
committed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from raft.core.messages import Message
from raft.core.types import Entry, EntryKind, LogIndex, NodeId, Term
from raft.testing.checkers.cluster import Cluster, NodeRecord
from raft.testing.checkers.configurations import ConfigurationHistory
from raft.testing.checkers.key_value_state import KeyValueApplication

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode
    from raft.testing.world.interface import World


class SecondHistory:
    """The World of a node that is alone in its history. The network, the clock and the faults are those of
    `world`. `committed` are the entries that the node has committed when this history begins."""

    def __init__(self, world: World, node_id: NodeId, committed: Sequence[Entry]) -> None:
        assert isinstance(world.application, KeyValueApplication)
        self.application = world.application.unchecked()
        self.cluster = _cluster_of(world.cluster, node_id, committed)
        self._world = world
        self._begins_at = len(committed)
        self._has_led = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    def as_world(self) -> World:
        return cast("World", self)

    def send(self, message: Message) -> None:
        self.cluster.message_left(message)
        self._world.network.send(message)

    def stepped(
        self, node: SimNode, term: Term, leads: bool, commit_index: LogIndex, last_index: LogIndex
    ) -> None:
        self.cluster.stepped(node.node_id, term, leads, commit_index, last_index)
        self.cluster.members_reported(node.node_id, node.view)
        self.cluster.newly_committed.clear()
        self._has_led |= leads

    @property
    def has_writes(self) -> bool:
        """Whether a write was committed here, which a client may have been told."""
        entries = self.cluster.committed[self._begins_at :]
        return any(entry.kind == EntryKind.COMMAND for entry in entries)

    @property
    def is_void(self) -> bool:
        """Whether the node stopped leading before any write, and so may join the others."""
        record = next(iter(self.cluster.nodes.values()))
        return self._has_led and not record.leader_in and not self.has_writes


def _cluster_of(main: Cluster, node_id: NodeId, committed: Sequence[Entry]) -> Cluster:
    """Return checkers of a node that goes on from where `main` sees it."""
    cluster = Cluster({node_id}, main.ignored)
    cluster.initial = main.initial
    cluster.committed = list(committed)
    cluster.commit_terms = main.commit_terms[: len(committed)]
    cluster.configurations = ConfigurationHistory.of(main.initial, committed)
    cluster.join(node_id)
    return cluster


def carry_over(record: NodeRecord, cluster: Cluster) -> None:
    """Copy what is known of a running node from another cluster's checkers into `cluster`."""
    cluster.nodes[record.node_id] = replace(
        record,
        configurations=ConfigurationHistory.of(cluster.initial, record.log),
        log=list(record.log),
        durable=list(record.durable),
        pending=list(record.pending),
        changes=[],
        is_recovering=False,
        has_older_disk=False,
        promised=[],
        believed=(None, None, None),
    )
