"""Tracks the group for the driver: its members, membership changes and leadership transfers.

The core makes the decisions. This module turns its reports into connections and results for waiting callers.
The leader also initiates one change itself: it records each member's incarnation (the id of its data
directory) in the configuration.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from raft.core.errors import ChangeRefused, MemberRemoved, NotLeader, RaftError, Stopping, TransferFailed
from raft.core.placement import PRIORITY_LABEL, LeaderReason, parse_priority
from raft.core.raw_node import RawNode
from raft.core.ready import MembershipView, Role, SoftState
from raft.core.types import NO_NODE, MembershipChange, NodeId, Term
from raft.runtime.config import NodeConfig
from raft.runtime.membership.changes import MembershipChanges
from raft.runtime.membership.dead_voters import DeadVoters
from raft.runtime.membership.leader_changes import ROLE_CHANGES_MAX, LeaderChange, LeaderChanges, RoleChange
from raft.runtime.membership.members import Members, encode_details
from raft.runtime.stats import NodeStats
from raft.transport.interface import ClusterDescription, Transport

logger = logging.getLogger(__name__)

REMOVED_TEXT: Final = (
    "this member was removed from the cluster permanently: its id cannot be reused. What to do: to bring "
    "it back, move its data directory aside and add it as a new member"
)


class _Waiter(NamedTuple):
    future: asyncio.Future[None]
    target: NodeId
    term: Term


class TransferWaiters:
    """Callers waiting for a leadership transfer. Owned by Group."""

    def __init__(self) -> None:
        self._waiting: list[_Waiter] = []

    def wait(self, target: NodeId, term: Term, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Wait until `target` is the leader of a term after `term`, this node's current term as leader."""
        future: asyncio.Future[None] = loop.create_future()
        self._waiting.append(_Waiter(future, target, term))
        return future

    def resolve_finished(self, state: SoftState, transfer_target: NodeId, own_id: NodeId) -> None:
        """Resolve finished transfers, given the known leader and the current transfer's target."""
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if waiter.future.done():
                continue
            if state.term > waiter.term and state.leader == waiter.target:
                waiter.future.set_result(None)
            elif error := _failure(waiter, state, transfer_target, own_id):
                waiter.future.set_exception(error)
            else:
                self._waiting.append(waiter)

    def fail_all(self, fault: BaseException | None = None) -> None:
        """Fail all pending transfers, because this node is stopping. `fault` is the fatal error, if any."""
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.future.done():
                waiter.future.set_exception(Stopping.after(fault))


def _failure(waiter: _Waiter, state: SoftState, transfer_target: NodeId, own_id: NodeId) -> RaftError | None:
    """Return why a transfer failed; None if it is still in progress."""
    if state.term > waiter.term and state.leader != NO_NODE:
        outcome = "this member was re-elected" if state.leader == own_id else f"{state.leader:x} was elected"
        return TransferFailed(f"the target did not become leader: {outcome}")
    # Another transfer may have begun in the very turn that ended this one.
    if state.term == waiter.term and transfer_target != waiter.target:
        return TransferFailed(f"{waiter.target:x} did not take over within an election timeout")
    return None


class Group:
    """Acts on the core's membership and leadership reports. Owned by the driver; all methods run on the event
    loop's thread. `incarnations` returns the incarnations that the data directory knows, this member's own
    included. `failed` is called when this member was removed."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        core: RawNode,
        members: Members,
        transport: Transport,
        incarnations: Callable[[], Mapping[NodeId, int]],
        application_note: bytes,
        stats: NodeStats,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._config = config
        self._core = core
        self._transport = transport
        self._incarnations = incarnations
        self._application_note = application_note
        self._stats = stats
        self._failed = failed
        self.members = members
        self.state_bytes = 0
        """The size of the state on disk, if the application has reported it."""
        self.changes = MembershipChanges(core.propose_change, members.view)
        self.dead_voters = DeadVoters(config, core, transport)
        self._transfers = TransferWaiters()
        self._soft_state = SoftState(core.view.role, core.view.leader, core.view.term)
        self.leader_changes = LeaderChanges(LeaderChange(core.view.term, core.view.leader))
        self.role_changes: deque[RoleChange] = deque(maxlen=ROLE_CHANGES_MAX)
        self._was_slow = False
        self._handshake_incarnations: dict[NodeId, int] = {}
        self._logged_members = ""
        self._check_in_ticks = config.election_timeout_ticks

    def start(self) -> None:
        """Connect to the members, now that the network is up."""
        self._connect()
        self._stop_if_removed()

    # Caller requests

    def change(self, change: MembershipChange, due_s: float) -> asyncio.Future[None]:
        return self.changes.submit(change, due_s, asyncio.get_running_loop())

    def transfer(self, target: NodeId, reason: LeaderReason) -> asyncio.Future[None]:
        """Begin to transfer leadership to `target`; NO_NODE picks the best voter. Raises NotLeader,
        TransferFailed."""
        target = self._core.transfer_leadership(target, reason)
        logger.info("transferring leadership to %x", target)
        return self._transfers.wait(target, self._core.view.term, asyncio.get_running_loop())

    @property
    def can_hand_over(self) -> bool:
        """Whether this member leads, and another voter is connected."""
        voters = self.members.view.effective.voters
        return self._core.view.role is Role.LEADER and not voters.isdisjoint(self._transport.connected())

    def describe(self) -> ClusterDescription | None:
        """Return the description that a new member needs to join, or None if no members are known yet."""
        if not self.members.committed:
            return None
        core = self._core.view
        has_begun = bool(core.term or core.last_index)
        cluster = self.members.describe(
            self._config.cluster_id, self._application_note, self._incarnations(), has_begun=has_begun
        )
        return replace(
            cluster, leader=core.leader, applied_index=core.applied_index, state_bytes=self.state_bytes
        )

    @property
    def incarnations(self) -> frozenset[int]:
        """The members' incarnations, including those that the leader has yet to record."""
        seen = self._incarnations()
        members = self.members.committed.items()
        return frozenset(info.incarnation or seen.get(node_id, 0) for node_id, info in members) - {0}

    def record_incarnation(self, node_id: NodeId, incarnation: int) -> None:
        """Record the incarnation that a member reported in its handshake."""
        if node_id in self.members.effective:
            self._handshake_incarnations[node_id] = incarnation

    # Events from the core

    def membership_changed(self, view: MembershipView) -> None:
        self.members.update(view)
        members = ", ".join(
            f"{info.node_id:x}{' (learner)' if info.is_learner else ''}"
            for info in self.members.effective.values()
        )
        if view.effective.is_joint:
            members += ", in a joint configuration"
        if members != self._logged_members:
            # Configurations also change for other reasons: labels, and the state of the ack policy.
            self._logged_members = members
            logger.info("the members are %s", members)
        if parse_priority(dict(view.effective.labels).get(self._core.view.node_id, ())) is None:
            logger.warning("ignoring this member's %s label: it is not a whole number", PRIORITY_LABEL)
        self._connect()
        self.changes.membership_changed(view)
        self._stop_if_removed()

    def leadership_changed(self, state: SoftState) -> None:
        """Handle a change of role, leader or term."""
        if state.leader and state.leader != self._soft_state.leader:
            self._stats.leader_changes += 1
        leader = f"{state.leader:x}" if state.leader else "not known"
        logger.info("term %d: this member is %s, the leader is %s", state.term, state.role.value, leader)
        self._soft_state = state
        self.leader_changes.publish(LeaderChange(state.term, state.leader))
        vote, reason = self._core.view.voted_for, self._core.view.leader_reason
        self.role_changes.append(RoleChange(time.time(), state.term, state.role, state.leader, vote, reason))
        if state.role is Role.LEADER and (explanation := self._core.view.leader_reason.explanation):
            logger.info("this member leads because %s", explanation)
        if self.members.view.committed.removed:
            self._connect()
        self._stop_if_removed()
        self._check_transfers()

    def tick(self, now_s: float) -> None:
        self.changes.tick(now_s)
        self.dead_voters.tick()
        self._log_speed()
        self._check_transfers()
        self._check_in_ticks -= 1
        if self._check_in_ticks <= 0:
            self._check_in_ticks = self._config.election_timeout_ticks
            self._commit_incarnations()

    def stop(self, fault: BaseException | None) -> None:
        self.changes.fail_all(fault)
        self._transfers.fail_all(fault)
        self.leader_changes.close()

    def _log_speed(self) -> None:
        speed = self._core.view.speed
        if speed.is_slow and not self._was_slow:
            logger.warning(
                "this member is slow, and avoids leading: its log writes take %d ms (majority: %d ms)",
                speed.delay_ms,
                speed.quorum_delay_ms,
            )
        elif self._was_slow and not speed.is_slow:
            logger.info("this member is no longer slower than a majority")
        self._was_slow = speed.is_slow

    def _check_transfers(self) -> None:
        self._transfers.resolve_finished(
            self._soft_state, self._core.view.transfer_target, self._core.view.node_id
        )

    def _connect(self) -> None:
        self._transport.set_peers(*self.members.peers(self._core.view.leader))

    def _stop_if_removed(self) -> None:
        # A removed leader transfers leadership first.
        if self.members.is_removed and self._core.view.role is not Role.LEADER:
            self._failed(MemberRemoved(REMOVED_TEXT))

    def _commit_incarnations(self) -> None:
        """On the leader, record each member's incarnation in the configuration."""
        view = self.members.view
        is_stable = view.effective_index == view.committed_index and not view.effective.is_joint
        if self._core.view.role is not Role.LEADER or not is_stable:
            return
        seen = {**self._incarnations(), **self._handshake_incarnations}
        details = tuple(
            (node_id, encode_details(info.peer_urls, seen[node_id]))
            for node_id, info in self.members.effective.items()
            if not info.incarnation and node_id in seen and info.peer_urls
        )
        if not details:
            return
        try:
            self._core.propose_change(MembershipChange(details=details, is_strict=False))
        except (ChangeRefused, NotLeader) as error:
            logger.debug("recording the incarnations is deferred: %s", error)
