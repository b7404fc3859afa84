"""Simulates disk replacement: while a node is down, its disk is swapped for an older copy or an empty one.

An older copy is self-consistent, so the node cannot detect the rollback itself. The fault is therefore
injected only if all other members have seen a later start of the node and can report it. Without such a
report, even a correct Raft would lose acknowledged data. An empty disk is used for one run of the process
only, as if a file system had not been mounted, and then the original disk is restored. Members that start for
the first time during that run may mistake the empty disk for the original.

As in lost_data.py, only one member is affected at a time, and only while the membership is fixed. If the
cluster grew from one member (with_growth_from_one in profile.py), that member is the one affected, and the
copies date from when it was the only member. With such a copy or an empty disk, it may elect itself and write
a divergent log, called a *second history* (second_history.py). Its original disk is restored afterwards.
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
from raft.testing.faults.second_history import SecondHistory, copy_record
from raft.testing.nodes.state_machine import DurableState
from raft.testing.world.clock import TICK
from raft.transport.interface import IdentityRefused

if TYPE_CHECKING:
    from raft.testing.nodes.node import SimNode
    from raft.testing.world.interface import World

DISK_COPIES_MAX = 3

EARLY_CUT_TICKS = 100
"""How long to isolate the members that would recognize a wiped disk, if other members have not started
yet."""


def all_joined(world: World) -> bool:
    size = len(world.cluster.initial.voters) + world.profile.membership.spares
    members = world.cluster.configurations.newest
    return len(members.voters) == len(world.nodes) == size and not members.is_joint


def cut_off(world: World, node_id: NodeId, ticks: float) -> None:

    def heal() -> None:
        # In the liveness phase some links may be cut permanently.
        if not world.faults_stopped:
            world.network.heal()

    world.network.cut(isolating_links(node_id, sorted(world.nodes)))
    world.clock.call_later(int(ticks * TICK), heal)


class _DiskImage(NamedTuple):
    """The contents of a node's data directory, together with its state machine's durable state."""

    disk: MemoryDisk
    durable_state: DurableState
    is_state_lost: bool = False
    """Whether the state must be fetched from another member."""


class _Original(NamedTuple):
    """A node's disk, and the checkers' record of the node, from before the disk was replaced."""

    data: _DiskImage
    record: NodeRecord


class ReplacedDisks:
    """Takes backups of one node's disk, replaces the disk, and later restores the original."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._world = node.world
        self._copies: list[tuple[int, _DiskImage]] = []
        """The copies, each with the id of the last start that it includes."""
        self._original: _Original | None = None
        self.is_empty = False
        """Whether the current process started with an empty disk instead of the node's own."""
        self._should_restore = False
        """Whether the node gets its own disk back at the next start."""
        self.history: SecondHistory | None = None
        """The divergent history that the node is writing alone, if any."""
        self.inode = 1
        """A stand-in for the disk's inode numbers, which differ in a copy."""

    @property
    def has_copy(self) -> bool:
        return bool(self._copies)

    def before_start(self) -> None:
        """Maybe replace the disk of a node that has run before and is about to start."""
        node, world = self._node, self._world
        if self._should_restore or self.is_empty:
            self._restore_disk()
            return
        share = world.profile.older_disks
        if not share or world.faults_stopped or node.disk.has_unsynced() or self.history is not None:
            return
        if node.random.random() >= share or not self.may_replace():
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
        """Return the copies that predate the node's last start. Restoring a newer one would lose nothing."""
        return [data for start, data in self._copies if start != self._node.last_start]

    def _isolate_started_members(self) -> None:
        """Let members that have not started yet contact the node with the empty disk first."""
        for node_id, record in self._world.cluster.nodes.items():
            if node_id != self._node.node_id and record.term:
                cut_off(self._world, node_id, EARLY_CUT_TICKS)

    def _is_alone(self) -> bool:
        return self._world.cluster.configurations.newest.members == {self._node.node_id}

    def may_replace(self) -> bool:
        """Return whether the cluster could recover if the node's disk were replaced."""
        node, world = self._node, self._world
        membership = world.profile.membership
        is_first = node.node_id in world.cluster.initial.voters
        is_settled = membership.is_fixed or (membership.only_grows and is_first and all_joined(world))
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
        self.inode += 1
        world.counts[counter] += 1
        world.note(node.node_id, "has its disk replaced: {}", counter)
        world.cluster.disk_replaced(node.node_id, data.durable_state.index, is_state_lost=data.is_state_lost)

    def _restore_disk(self) -> None:
        node, world, original = self._node, self._world, self._original
        assert original is not None
        self._install(original.data)
        world.cluster.disk_restored(original.record)
        world.note(node.node_id, "gets its original disk back")
        node.world = world
        self._original = self.history = None
        self._should_restore = self.is_empty = False

    # A second history

    def _begin_history(self, committed_count: int) -> SecondHistory:
        node, cluster = self._node, self._world.cluster
        history = SecondHistory(self._world, node.node_id, cluster.committed[:committed_count])
        self.history, node.world = history, history.as_world()
        self._world.counts["second_histories"] += 1
        self._world.note(node.node_id, "starts a divergent history")
        return history

    def check_leadership(self, core: Raft) -> None:
        """Start a second history if the node has elected itself because its older disk lists no other
        voter."""
        node, cluster = self._node, self._world.cluster
        record = cluster.nodes[node.node_id]
        if self.is_empty and self.history is None and core.last_index and core.role is Role.FOLLOWER:
            # The node follows a leader that started later, and would ack entries that its own disk lacks.
            node.kill_now(power_cut=False)
        is_alone = core.membership.effective.voters == {node.node_id}
        if self.history is None and record.has_older_disk and core.role is Role.LEADER and is_alone:
            copy_record(record, self._begin_history(record.commit_index + 1).cluster)
            cluster.crashed(node.node_id)

    def must_restart(self) -> bool:
        """Return whether the second history has ended without any writes. A real node would then rejoin the
        cluster. The simulator models this as a restart with the original disk."""
        if self.history is not None and not self.is_empty and self.history.can_rejoin:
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
        self._world.note(self._node.node_id, "ends its divergent history")
        self._world.counts["second_histories_ended"] += 1
        self._should_restore = True
