"""A *second history* is a divergent log. It arises in a cluster that grew from one member, when that member
starts from a disk that lists no other members, elects itself and accepts writes.

Nothing can prevent this while the member has no contact with the others, so its responses to clients are not
checked. It only has to stop with a clear error once it makes contact. A second history has its own set of
checkers, which catch a member that rejoins the cluster and silently drops committed entries.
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
    """The World for a node that is writing a second history. It shares the network, clock and faults with
    `world`. `committed` holds the entries that the node had committed before its log diverged."""

    def __init__(self, world: World, node_id: NodeId, committed: Sequence[Entry]) -> None:
        assert isinstance(world.application, KeyValueApplication)
        self.application = world.application.unchecked()
        self.cluster = _fork_cluster(world.cluster, node_id, committed)
        self._world = world
        self._first_index = len(committed)
        self._has_led = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    def as_world(self) -> World:
        return cast("World", self)

    def send(self, message: Message) -> None:
        self.cluster.message_sent(message)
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
        """Whether a write was committed here, and so may have been acknowledged to a client."""
        entries = self.cluster.committed[self._first_index :]
        return any(entry.kind == EntryKind.COMMAND for entry in entries)

    @property
    def can_rejoin(self) -> bool:
        """Whether the node stepped down before committing any write, so that it can safely rejoin."""
        record = next(iter(self.cluster.nodes.values()))
        return self._has_led and not record.leader_term and not self.has_writes


def _fork_cluster(main: Cluster, node_id: NodeId, committed: Sequence[Entry]) -> Cluster:
    """Return checkers for a single node that continues from its position in `main`."""
    cluster = Cluster({node_id}, main.ignored)
    cluster.initial = main.initial
    cluster.committed = list(committed)
    cluster.commit_terms = main.commit_terms[: len(committed)]
    cluster.configurations = ConfigurationHistory.of(main.initial, committed)
    cluster.join(node_id)
    return cluster


def copy_record(record: NodeRecord, cluster: Cluster) -> None:
    """Copy a running node's record from another cluster's checkers into `cluster`."""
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
        checked_view=(None, None, None),
    )
