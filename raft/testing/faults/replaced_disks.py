"""Replaced disks: a node that is down gets an older copy of its disk, or an empty one.

An older copy is self-consistent, so the node cannot detect the rollback. But all other members have seen a
later start of the node, and can report it. Otherwise the rollback would be undetectable, and Raft would
legitimately lose acknowledged data. An empty disk lasts for one run of the process, as when a file system is
not mounted; then the original disk is restored. Members that first start in between may mistake the empty
disk for the original.

As with lost data (lost_data.py), only one member at a time has a replaced disk, and only while the membership
is fixed. In a cluster that grew from one member (with_growth_from_one in profile.py), the first member is
affected, and the copies date from when it was alone. With such a copy or an empty disk, it may elect itself
and start a second history (second_history.py). When that history ends, the original disk is restored.
"""

from __future__ import annotations

from copy import copy, deepcopy
from typing import TYPE_CHECKING, NamedTuple

from raft.core.errors import LogsDiverged, RaftError
from raft.core.raft import Raft
from raft.core.ready import Role
from raft.core.types import NodeId
from raft.storage.memory_disk import MemoryDisk
from raft.testing.checkers.cluster import NodeRecord
from raft.testing.checkers.key_value_state import KeyValueApplication
from raft.testing.faults.partitions import isolating_links
from raft.testing.faults.second_history import SecondHistory, carry_over
from raft.testing.nodes.state_machine import DurableState
from raft.testing.world.clock import TICK
from raft.transport.interface import IdentityRefused

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode
    from raft.testing.world.interface import World

DISK_COPIES_MAX = 3

EARLY_CUT_TICKS = 100
"""The time to isolate the members that can recognize an emptied disk, if others have not started yet."""


def is_grown(world: World) -> bool:
    """Return whether all members have joined."""
    size = len(world.cluster.initial.voters) + world.profile.membership.spares
    members = world.cluster.configurations.newest
    return len(members.voters) == len(world.nodes) == size and not members.is_joint


def cut_off(world: World, node_id: NodeId, ticks: float) -> None:
    """Isolate a node for a while."""

    def heal() -> None:
        # In the liveness phase some links may be cut permanently.
        if not world.faults_stopped:
            world.network.heal()

    world.network.cut(isolating_links(node_id, sorted(world.nodes)))
    world.clock.call_later(int(ticks * TICK), heal)


class _DiskImage(NamedTuple):
    """A data directory (the log and everything beside it) and the state."""

    disk: MemoryDisk
    durable_state: DurableState
    is_state_lost: bool = False
    """Whether the state must be fetched from another member."""


class _Original(NamedTuple):
    """A node's data and record from before its disk was replaced."""

    data: _DiskImage
    record: NodeRecord


class ReplacedDisks:
    """The copies of one node's disk, and its current replacement."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._world = node.world
        self._copies: list[tuple[int, _DiskImage]] = []
        """The copies, each with the id of the last start that it includes."""
        self._original: _Original | None = None
        """Set while the disk is replaced."""
        self.is_empty = False
        """Whether this life started with an empty disk instead of the node's own."""
        self._should_restore = False
        """Whether the node gets its own disk back at the next start."""
        self.history: SecondHistory | None = None
        """The divergent history that the node is writing alone, if any."""
        self.place = 1
        """A stand-in for the disk's inode numbers, which differ in a copy."""

    @property
    def has_copy(self) -> bool:
        return bool(self._copies)

    def starts(self) -> None:
        """Maybe replace the disk of a node that has run before and is about to start."""
        node, world = self._node, self._world
        if self._should_restore or self.is_empty:
            self._restore_disk()
            return
        share = world.profile.older_disks
        if not share or world.faults_stopped or node.disk.has_unsynced() or self.history is not None:
            return
        if node.random.random() >= share or not self.may_change():
            if not world.profile.membership.only_grows or self._is_alone():
                self._copies = [*self._copies, (node.last_start, deepcopy(self._disk_image()))][
                    -DISK_COPIES_MAX:
                ]
        elif (older := self._older_copies()) and node.is_remembered() and node.random.random() < 0.5:
            self._replace_disk("disks_rolled_back", deepcopy(node.random.choice(older)))
            if world.profile.membership.is_fixed:
                self._copies.clear()
        else:
            self._replace_disk("disks_emptied", _DiskImage(MemoryDisk(), DurableState()))
            self.is_empty = True
            if world.profile.membership.only_grows:
                self._begin_history(1)
            elif not node.is_remembered():
                self._isolate_started_members()

    def _older_copies(self) -> list[_DiskImage]:
        """Return the copies that predate the node's last start. Newer copies have lost nothing."""
        return [data for start, data in self._copies if start != self._node.last_start]

    def _isolate_started_members(self) -> None:
        """Let members that have not started yet contact the node with the empty disk first."""
        for node_id, record in self._world.cluster.nodes.items():
            if node_id != self._node.node_id and record.term:
                cut_off(self._world, node_id, EARLY_CUT_TICKS)

    def _is_alone(self) -> bool:
        return self._world.cluster.configurations.newest.members == {self._node.node_id}

    def may_change(self) -> bool:
        """Return whether the cluster could recover if the node's disk were replaced."""
        node, world = self._node, self._world
        membership = world.profile.membership
        is_first = node.node_id in world.cluster.initial.voters
        is_settled = membership.is_fixed or (membership.only_grows and is_first and is_grown(world))
        # Members that have not started yet cannot recognize an emptied disk. The others can.
        is_remembered = node.is_remembered(by_all=not membership.is_fixed)
        has_commits = len(world.cluster.committed) > 1
        return has_commits and is_settled and world.cluster.may_lose_data(node.node_id) and is_remembered

    def _disk_image(self) -> _DiskImage:
        application = self._world.application
        assert isinstance(application, KeyValueApplication)
        node_id = self._node.node_id
        is_state_lost = self._world.cluster.nodes[node_id].is_state_lost
        return _DiskImage(self._node.disk, application.durable_state(node_id), is_state_lost)

    def _install(self, data: _DiskImage) -> None:
        application = self._world.application
        assert isinstance(application, KeyValueApplication)
        self._node.disk.become(data.disk)
        application.put_durable_state(self._node.node_id, data.durable_state)

    def _replace_disk(self, counter: str, data: _DiskImage) -> None:
        node, world = self._node, self._world
        self._original = _Original(deepcopy(self._disk_image()), copy(world.cluster.nodes[node.node_id]))
        self._install(data)
        self.place += 1
        world.counts[counter] += 1
        world.note(node.node_id, "has another disk: {}", counter)
        world.cluster.disk_replaced(node.node_id, data.durable_state.index, is_state_lost=data.is_state_lost)

    def _restore_disk(self) -> None:
        node, world, original = self._node, self._world, self._original
        assert original is not None
        self._install(original.data)
        world.cluster.disk_restored(original.record)
        world.note(node.node_id, "has its own disk again")
        node.world = world
        self._original = self.history = None
        self._should_restore = self.is_empty = False

    # A second history

    def _begin_history(self, committed_count: int) -> SecondHistory:
        node, cluster = self._node, self._world.cluster
        history = SecondHistory(self._world, node.node_id, cluster.committed[:committed_count])
        self.history, node.world = history, history.as_world()
        self._world.counts["second_histories"] += 1
        self._world.note(node.node_id, "is alone in a history of its own")
        return history

    def check_leadership(self, core: Raft) -> None:
        """Start a second history if the core became leader because of an older disk."""
        node, cluster = self._node, self._world.cluster
        record = cluster.nodes[node.node_id]
        if self.is_empty and self.history is None and core.last_index and core.role is Role.FOLLOWER:
            # The node follows a leader that started later, and would ack entries that its own disk lacks.
            node.kill_now(power_cut=False)
        is_alone = core.membership.effective.voters == {node.node_id}
        if self.history is None and record.has_older_disk and core.role is Role.LEADER and is_alone:
            carry_over(record, self._begin_history(record.commit_index + 1).cluster)
            cluster.crashed(node.node_id)

    def must_restart(self) -> bool:
        """Return whether the second history ended without any writes. The node would then rejoin the cluster,
        which the checkers model as a restart with its original disk."""
        if self.history is not None and not self.is_empty and self.history.is_void:
            self._should_restore = True
        return self._should_restore

    def is_expected_exit(self, error: RaftError) -> bool:
        """Return whether `error` is the expected exit of a process that runs with a replaced disk."""
        is_refused = self.is_empty and isinstance(error, IdentityRefused)
        has_diverged = self.history is not None and isinstance(error, LogsDiverged)
        if self.history is not None and (is_refused or has_diverged):
            self._end_history()
        return is_refused or has_diverged

    def on_snapshot(self) -> None:
        """Handle a snapshot from another member. A node with no writes in its second history may accept it
        and rejoin, which the checkers model as a restart with its original disk."""
        if self.history is not None and not self.history.has_writes:
            self._end_history()
            self._node.kill_now(power_cut=False)

    def _end_history(self) -> None:
        self._world.note(self._node.node_id, "ends its own history")
        self._world.counts["second_histories_ended"] += 1
        self._should_restore = True
